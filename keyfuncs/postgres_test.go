package keyfuncs_test

import (
	"fmt"
	"net/http"
	"net/http/httptest"
	"net/url"
	"strings"
	"testing"

	"github.com/stretchr/testify/assert"
	"github.com/stretchr/testify/require"

	"github.com/reqlock/reqlock/httplock"
	"github.com/reqlock/reqlock/internal/testkit/pgtest"
	"github.com/reqlock/reqlock/keyfuncs"
	"github.com/reqlock/reqlock/middleware/lock"
	"github.com/reqlock/reqlock/middleware/memlock"
)

// Each key equals the text that PostgreSQL prints for the ID. One ID therefore has one key, and
// different IDs have different keys.
func TestSpellingsOfAPostgreSQLIDGetItsKeyOr400(t *testing.T) {
	db := pgtest.Pool(t, pgtest.Database(t))
	digits := strings.ReplaceAll(someUUID, "-", "")
	writeKey := http.HandlerFunc(func(w http.ResponseWriter, r *http.Request) {
		lease, _ := lock.From(r.Context())
		fmt.Fprint(w, lease.Key())
	})

	for _, tt := range []struct {
		column             string
		wrap               func(keyfuncs.Func) keyfuncs.Func
		accepted, rejected []string
		message            string
	}{{
		column:   "bigint",
		wrap:     keyfuncs.Int,
		accepted: []string{"42", "042", "+42", " 42\n", "\v+0042\f", "420", "-042", "-0", "9007199254740992", "9007199254740993", "-9223372036854775808"},
		rejected: []string{"0x2a", "0o52", "0b101010", "4_2", "42.0", "42abc"}, // PostgreSQL 16 accepts the first four.
		message:  "expected a decimal integer",
	}, {
		column:   "uuid",
		wrap:     keyfuncs.UUID,
		accepted: []string{someUUID, strings.ToUpper(someUUID), digits, "{" + someUUID + "}", "{" + digits + "}", "0" + digits[1:], digits[:31] + "0"},
		rejected: []string{"f81d-4fae-7dec-11d0-a765-00a0-c91e-6bf6", "{f81d4fae-7dec11d0-a76500a0-c91e6bf6}"}, // PostgreSQL accepts both.
		message:  "expected a UUID",
	}} {
		t.Run(tt.column, func(t *testing.T) {
			guarded := httplock.New(memlock.New(), tt.wrap(keyfuncs.Query("id")))
			post := func(id string, handler http.HandlerFunc) *httptest.ResponseRecorder {
				w := httptest.NewRecorder()
				guarded(handler).ServeHTTP(w, httptest.NewRequest(http.MethodPost, "/?id="+url.QueryEscape(id), nil))
				return w
			}

			for _, id := range tt.accepted {
				var printed string
				require.NoError(t, db.QueryRow(t.Context(), "SELECT $1::text::"+tt.column+"::text", id).Scan(&printed))
				assert.Equal(t, printed, post(id, writeKey).Body.String())
			}

			for _, id := range tt.rejected {
				denied := post(id, func(http.ResponseWriter, *http.Request) { t.Errorf("the handler ran for %q", id) })
				assert.Equal(t, http.StatusBadRequest, denied.Code)
				assert.Contains(t, denied.Body.String(), `"reason":"no_key"`)
				assert.Contains(t, denied.Body.String(), tt.message)
			}
		})
	}
}
