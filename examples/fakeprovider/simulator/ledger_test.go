package simulator_test

import (
	"encoding/json"
	"net/http"
	"net/http/httptest"
	"testing"
	"testing/synctest"
	"time"

	"github.com/stretchr/testify/require"

	"github.com/reqlock/reqlock/examples/fakeprovider/simulator"
)

func TestIdempotencyRules(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		p := simulator.New(t.Context(), simulator.Config{Delay: time.Second, KeyLifetime: 24 * time.Hour})
		send := func(method, target, key string) *httptest.ResponseRecorder {
			w, r := httptest.NewRecorder(), httptest.NewRequest(method, target, nil)
			r.Header.Set("Idempotency-Key", key)
			p.ServeHTTP(w, r)
			return w
		}
		count := func(target string) int {
			var entries []any
			require.NoError(t, json.Unmarshal(send(http.MethodGet, target, "").Body.Bytes(), &entries))
			return len(entries)
		}

		const good, declined = "/charges?order=1&card=good", "/charges?order=1&card=declined"
		go send(http.MethodPost, good, "a")
		synctest.Wait()

		for _, step := range []struct {
			name                     string
			after                    time.Duration
			target, key              string
			status, charges, refunds int
		}{
			{"the first call is running", 0, good, "a", 409, 0, 0},
			{"the first result", time.Minute, good, "a", 200, 1, 0},
			{"other parameters", 0, declined, "a", 400, 1, 0},
			{"a decline", 0, declined, "b", 402, 1, 0},
			{"a repeated decline", 0, declined, "b", 402, 1, 0},
			{"another card after a decline", 0, good, "b", 400, 1, 0},
			{"the end of the lifetime", 23 * time.Hour, good, "a", 200, 1, 0},
			{"a forgotten key", time.Hour, good, "a", 200, 2, 0},
			{"another order", 0, "/charges?order=2&card=good", "c", 200, 2, 0},
			{"no order", 0, "/charges", "d", 400, 2, 0},
			{"a refund without a charge", 0, "/refunds?order=3", "", 402, 2, 0},
			{"a refund", 0, "/refunds?order=1", "", 200, 2, 1},
			{"a repeated refund without a key", 0, "/refunds?order=1", "", 200, 2, 2},
		} {
			time.Sleep(step.after)
			require.Equal(t, step.status, send(http.MethodPost, step.target, step.key).Code, step.name)
			require.Equal(t, step.charges, count("/charges?order=1"), step.name)
			require.Equal(t, step.refunds, count("/refunds"), step.name)
		}
	})
}
