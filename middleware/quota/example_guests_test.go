package quota_test

import (
	"crypto/rand"
	"fmt"
	"log"
	"net/http"
	"net/http/httptest"
	"net/netip"
	"strings"
	"testing"
	"testing/synctest"

	"github.com/stretchr/testify/assert"
	"github.com/stretchr/testify/require"

	"github.com/reqlock/reqlock/httplock"
	"github.com/reqlock/reqlock/keyfuncs"
	"github.com/reqlock/reqlock/middleware"
	"github.com/reqlock/reqlock/middleware/memlock"
	"github.com/reqlock/reqlock/middleware/quota"
)

// guestScope limits all guests of one address together. user must return "guest:…" for a guest.
func guestScope(user keyfuncs.Func) quota.Scope {
	guestLimits := func(r *http.Request) []quota.Limit {
		if id, _ := user(r); !strings.HasPrefix(id, "guest:") {
			return nil // A user who has logged in has only the user's quota.
		}
		return []quota.Limit{quota.Requests(10, quota.PerDay(nil))} // An office or a school shares one address.
	}

	// Your proxies must append to X-Forwarded-For. Otherwise, or with a wrong network, all guests
	// share a proxy's quota. Without a proxy, pass no network.
	proxies := netip.MustParsePrefix("10.0.0.0/8")
	return quota.Scope{Name: "guests", Subject: keyfuncs.RemoteIP(proxies), Limits: guestLimits}
}

// A guest who opens a private window gets a new cookie, and so a new quota. A second scope
// therefore limits the guests of one address together.
func ExampleScope_guests() {
	locks := memlock.New()
	user := keyfuncs.Header("X-User") // in a real service, the authenticated user or the guest's cookie
	perUser := func(*http.Request) []quota.Limit { return []quota.Limit{quota.Requests(5, quota.PerDay(nil))} }
	budget, err := quota.For(locks, []quota.Scope{{Name: "user", Subject: user, Limits: perUser}, guestScope(user)})
	if err != nil {
		log.Fatal(err)
	}

	guarded := httplock.New(locks, keyfuncs.Join(keyfuncs.Const("user"), user), middleware.WithQuota(budget))
	ask := guarded(http.HandlerFunc(func(w http.ResponseWriter, _ *http.Request) { fmt.Fprint(w, "an answer") }))

	var statuses []int
	for range 11 {
		w, r := httptest.NewRecorder(), httptest.NewRequest(http.MethodPost, "/ask", nil)
		r.Header.Set("X-User", "guest:"+rand.Text()) // a new private window at the same address
		ask.ServeHTTP(w, r)
		statuses = append(statuses, w.Code)
	}
	fmt.Println(statuses)
	// Output: [200 200 200 200 200 200 200 200 200 200 429]
}

func TestPrivateWindowsShareTheQuotaOfTheirAddress(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		locks, user := memlock.New(), keyfuncs.Header("X-User")
		budget, err := quota.For(locks, []quota.Scope{guestScope(user)})
		require.NoError(t, err)
		handler := httplock.New(locks, user, middleware.WithQuota(budget))(http.HandlerFunc(
			func(w http.ResponseWriter, _ *http.Request) { fmt.Fprint(w, "an answer") }))

		askViaProxy := func(id, address string) int {
			w, r := httptest.NewRecorder(), httptest.NewRequest(http.MethodPost, "/", nil)
			r.RemoteAddr = "10.0.0.1:1234"
			r.Header.Set("X-Forwarded-For", address)
			r.Header.Set("X-User", id)
			handler.ServeHTTP(w, r)
			return w.Code
		}
		newGuest := func() string { return "guest:" + rand.Text() }

		for range 10 {
			require.Equal(t, http.StatusOK, askViaProxy(newGuest(), "192.0.2.1"))
		}
		assert.Equal(t, http.StatusTooManyRequests, askViaProxy(newGuest(), "192.0.2.1"))
		assert.Equal(t, http.StatusOK, askViaProxy(newGuest(), "192.0.2.2"), "a guest at another address")
		assert.Equal(t, http.StatusOK, askViaProxy("ann", "192.0.2.1"), "a user at the same address")
	})
}
