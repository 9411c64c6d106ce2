package docstest_test

import (
	"net/http"
	"strings"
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

// newTenantService uses the tenant sample of docs/guides/keys.md in the guards of the other
// guides. Every request is from tenantUser. Each handler responds with the name of its tenant, or with its key.
func newTenantService(t *testing.T) http.Handler {
	tenant := ginlock.Value("tenantID") // checked and set by your authentication
	user := keyfuncs.Join(tenant, ginlock.Value("userID"))
	key := keyfuncs.Join(keyfuncs.Const("user"), user)
	payee := keyfuncs.Join(keyfuncs.Const("user"),
		keyfuncs.Join(tenant, keyfuncs.UUID(keyfuncs.JSON("to")))) // nested, like key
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
		c.Set("userID", tenantUser)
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
	router.POST("/withdrawals", ginlock.New(locks, key), gin.WrapF(writeKey))
	router.POST("/transfers", ginlock.New(locks, payee), gin.WrapF(writeKey))
	router.POST("/orders/:order/ship", ginlock.New(locks, order), gin.WrapF(writeKey))
	return router
}

func keysOfATenantsJob(tenantID, userID, orderID string) (user, order string) {
	userKey := keyfuncs.Key("user", keyfuncs.Key(tenantID, userID))
	orderKey := keyfuncs.Key("order", tenantID, orderID)
	return userKey, orderKey
}

const tenantUser = "aaaaaaaa-0000-4000-8000-000000000001"

var tenants = []string{"north", "south"}

func TestRoutesAndJobsOfATenantLockTheSameKeys(t *testing.T) {
	// These keys are released, so they must not change.
	const userKey = "user:north%3A" + tenantUser
	const orderKey = "order:north:42"

	service := newTenantService(t)
	north := sitetest.Set("X-Tenant", "north")
	toUser := sitetest.Body(`{"to":"` + strings.ToUpper(tenantUser) + `"}`)

	assert.Equal(t, userKey, call(service, "POST /withdrawals", north).Body.String())
	assert.Equal(t, userKey, call(service, "POST /transfers", north, toUser).Body.String())
	assert.Equal(t, orderKey, call(service, "POST /orders/042/ship", north).Body.String())

	userOfJob, orderOfJob := keysOfATenantsJob("north", tenantUser, "42")
	assert.Equal(t, userKey, userOfJob)
	assert.Equal(t, orderKey, orderOfJob)
}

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
