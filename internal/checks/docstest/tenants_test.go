package docstest_test

import (
	"net/http"
	"sync"
	"testing"
	"testing/synctest"
	"time"

	"github.com/gin-gonic/gin"
	"github.com/stretchr/testify/assert"
	"github.com/stretchr/testify/require"

	"github.com/reqlock/reqlock/ginlock"
	"github.com/reqlock/reqlock/internal/testkit/sitetest"
	"github.com/reqlock/reqlock/keyfuncs"
	"github.com/reqlock/reqlock/middleware/memlock"
	"github.com/reqlock/reqlock/middleware/preset"
	"github.com/reqlock/reqlock/middleware/replay"
)

// newTenantService uses the tenant sample of docs/guides/locking.md in the guards of the other
// guides. Every request is from user 1, and every handler responds with the name of its tenant.
func newTenantService(t *testing.T) http.Handler {
	tenant := ginlock.Value("tenantID") // checked and set by your authentication
	user := keyfuncs.Join(tenant, ginlock.Value("userID"))
	order := keyfuncs.Join(keyfuncs.Const("order"), tenant, keyfuncs.Int(keyfuncs.PathValue("order")))

	locks := memlock.New()
	api, err := newAPIGuard(locks, user)
	require.NoError(t, err)
	payments, err := preset.Payments(locks, preset.PaymentsConfig{User: user, Resource: order})
	require.NoError(t, err)
	chat, err := preset.Chat(locks, preset.ChatConfig{User: user, Session: keyfuncs.PathValue("chat")})
	require.NoError(t, err)

	authenticate := func(c *gin.Context) {
		c.Set("tenantID", c.GetHeader("X-Tenant"))
		c.Set("userID", 1)
	}
	respond := func(c *gin.Context) { c.String(http.StatusCreated, c.GetString("tenantID")) }
	stream := func(c *gin.Context) {
		c.SSEvent("", c.GetString("tenantID"))
		c.Writer.Flush()
		time.Sleep(time.Second)
	}

	gin.SetMode(gin.TestMode)
	router := gin.New()
	router.Use(authenticate)
	router.POST("/orders", ginlock.Wrap(api), respond)
	router.POST("/orders/:order/pay", ginlock.Wrap(payments), respond)
	router.POST("/chats/:chat/messages", ginlock.Wrap(chat), stream)
	router.GET("/chats/:chat/stream", ginlock.Resume(chat))
	return router
}

var tenants = []string{"north", "south"}

func TestEachTenantGetsItsOwnResponse(t *testing.T) {
	service := newTenantService(t)

	for _, request := range []string{"POST /orders", "POST /orders/1/pay"} {
		for _, replayed := range []string{"", "true"} {
			for _, tenant := range tenants {
				answer := call(service, request, firstOperation, sitetest.Set("X-Tenant", tenant))
				assert.Equal(t, tenant, answer.Body.String(), request)
				assert.Equal(t, replayed, answer.Header().Get(replay.ReplayedHeader), request)
			}
		}
	}
}

func TestEachTenantGetsItsOwnStream(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		service := newTenantService(t)

		var clients sync.WaitGroup
		for _, request := range []string{"POST /chats/1/messages", "GET /chats/1/stream"} {
			for _, tenant := range tenants {
				clients.Go(func() {
					answer := call(service, request, firstOperation, sitetest.Set("X-Tenant", tenant))
					assert.Contains(t, answer.Body.String(), tenant, request)
				})
				synctest.Wait() // The next request arrives while this stream runs.
			}
		}
		clients.Wait()
	})
}
