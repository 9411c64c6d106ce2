package docstest_test

import (
	"crypto/rand"
	"net/http"
	"net/netip"
	"strings"
	"testing"
	"testing/synctest"

	"github.com/gin-gonic/gin"
	"github.com/stretchr/testify/assert"
	"github.com/stretchr/testify/require"

	"github.com/reqlock/reqlock/ginlock"
	"github.com/reqlock/reqlock/internal/testkit/sitetest"
	"github.com/reqlock/reqlock/keyfuncs"
	"github.com/reqlock/reqlock/middleware"
	"github.com/reqlock/reqlock/middleware/memlock"
	"github.com/reqlock/reqlock/middleware/quota"
)

// This file holds and runs the manual's quota for the guests of one address.

func guestScope() quota.Scope {
	guestLimits := func(r *http.Request) []quota.Limit {
		if id, _ := ginlock.Value("userID")(r); !strings.HasPrefix(id, "guest:") {
			return nil // A user who has logged in has only the user's quota.
		}
		return []quota.Limit{quota.Requests(10, quota.PerDay(nil))} // An office or a school shares one address.
	}
	proxies := netip.MustParsePrefix("10.0.0.0/8") // the network of your own proxies
	guests := quota.Scope{Name: "guests", Subject: keyfuncs.RemoteIP(proxies), Limits: guestLimits}
	return guests
}

func TestPrivateWindowsShareTheQuotaOfTheirAddress(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		locks := memlock.New()
		budget, err := quota.For(locks, []quota.Scope{guestScope()})
		require.NoError(t, err)
		guarded := ginlock.New(locks, ginlock.Value("userID"), middleware.WithQuota(budget))

		gin.SetMode(gin.TestMode)
		router := gin.New()
		router.POST("/guest", identifyGuest, guarded, gin.WrapF(writeKey))
		router.POST("/user", func(c *gin.Context) { c.Set("userID", "ann") }, guarded, gin.WrapF(writeKey))
		askInNewWindow := func(path, address string) int {
			viaProxy := func(r *http.Request) { r.RemoteAddr = "10.0.0.1:1234" }
			return call(router, "POST "+path, viaProxy,
				sitetest.Set("X-Forwarded-For", address), sitetest.Set("Cookie", "guest="+rand.Text())).Code
		}

		for range 10 {
			require.Equal(t, http.StatusOK, askInNewWindow("/guest", "192.0.2.1"))
		}
		assert.Equal(t, http.StatusTooManyRequests, askInNewWindow("/guest", "192.0.2.1"))
		assert.Equal(t, http.StatusOK, askInNewWindow("/guest", "192.0.2.2"), "a guest at another address")
		assert.Equal(t, http.StatusOK, askInNewWindow("/user", "192.0.2.1"), "a user at the same address")
	})
}
