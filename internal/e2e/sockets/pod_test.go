package sockets_test

import (
	"context"
	"io"
	"net"
	"net/http"
	"sync"
	"testing"
	"time"

	"github.com/gin-gonic/gin"
	"github.com/redis/go-redis/v9"
	"github.com/stretchr/testify/assert"
	"github.com/stretchr/testify/require"

	"github.com/reqlock/reqlock/ginlock"
	"github.com/reqlock/reqlock/internal/testkit/bubble"
	"github.com/reqlock/reqlock/internal/testkit/redistest"
	"github.com/reqlock/reqlock/keyfuncs"
	"github.com/reqlock/reqlock/middleware"
	"github.com/reqlock/reqlock/middleware/join"
	"github.com/reqlock/reqlock/middleware/preset"
	"github.com/reqlock/reqlock/middleware/quota"
	"github.com/reqlock/reqlock/middleware/redislock"
)

func init() { gin.SetMode(gin.TestMode) }

// A pod serves the guide's socket and bot, and the guarded routes of docs/guides/existing-chat.md.
type pod struct {
	*messageService
	srv        *http.Server
	background sync.WaitGroup
	dial       func(ctx context.Context, network, addr string) (net.Conn, error)

	// These are nil with real Redis.
	redis *bubble.Link
	store interface{ CommandCount() int }

	// terminate takes the steps of serveUntilSignal after SIGTERM. Later calls wait for the first.
	terminate func()
}

// inBubble runs test with two pods on the fake clock.
func inBubble(t *testing.T, answerTime time.Duration, test func(t *testing.T, a, b *pod)) {
	bubble.Test(t, func(t *testing.T) {
		startBackend(t, answerTime)
		store := bubble.NewStore(t, bubble.Single)

		start := func() *pod {
			link := store.NewLink()
			p := newPod(t, link.Client())
			p.redis = link
			p.store = store.Servers[0]
			_, network := bubble.Serve(t, p.srv)
			p.dial = network.Dial
			t.Cleanup(p.terminate)
			return p
		}
		test(t, start(), start())
	})
}

// startOnRedis starts two pods on real Redis, and a model that answers immediately.
func startOnRedis(t *testing.T) (a, b *pod) {
	startBackend(t, 0)
	server := redistest.Start(t)

	start := func() *pod {
		p := newPod(t, server.Client())
		listener, err := net.Listen("tcp", "127.0.0.1:0")
		require.NoError(t, err)
		go p.srv.Serve(listener)
		p.dial = func(context.Context, string, string) (net.Conn, error) {
			return net.Dial("tcp", listener.Addr().String())
		}
		t.Cleanup(p.terminate)
		return p
	}
	return start(), start()
}

func newPod(t *testing.T, rdb redis.UniversalClient) *pod {
	locks, err := redislock.New(rdb)
	require.NoError(t, err)
	user := ginlock.Value("userID")
	daily := func(*http.Request) []quota.Limit { return []quota.Limit{quota.Tokens(200_000, quota.PerDay(nil))} }
	budget, err := quota.For(locks, []quota.Scope{{Name: "user", Subject: user, Limits: daily}}, quota.WithTransport())
	require.NoError(t, err)
	service, err := newMessageService(locks, budget)
	require.NoError(t, err)

	router := gin.New()
	p := &pod{messageService: service, srv: &http.Server{Handler: router}}
	p.addSocketRoute(router, authenticate)
	p.addBotRoute(t, router)
	p.addHTTPRoutes(t, router, user)

	p.finishAnswersOnShutdown(p.srv, &p.background)
	p.terminate = sync.OnceFunc(func() {
		assert.NoError(t, p.srv.Shutdown(context.Background()))
		p.background.Wait()
		assert.NoError(t, locks.Close())
	})
	return p
}

func authenticate(c *gin.Context) { c.Set("userID", c.GetHeader("X-User")) }

func (p *pod) addBotRoute(t *testing.T, router *gin.Engine) {
	guard, err := preset.Webhook(p.locks, preset.WebhookConfig{
		Source:  "bot",
		EventID: keyfuncs.Header("Event-Id"),
		Verify:  func(*http.Request, []byte) error { return nil },
	})
	require.NoError(t, err)

	router.POST("/bot", authenticate, ginlock.Wrap(guard), func(c *gin.Context) {
		m := message{User: c.GetString("userID")}
		if c.BindJSON(&m) == nil {
			p.fromBot(c, m, &p.background)
		}
	})
}

func (p *pod) addHTTPRoutes(t *testing.T, router *gin.Engine, user keyfuncs.Func) {
	sharer, err := join.For(p.locks, join.WithPrivate())
	require.NoError(t, err)

	chat := keyfuncs.Join(keyfuncs.Const("chat"), keyfuncs.PathValue("chat"))
	lockChat := func(more ...middleware.Option) gin.HandlerFunc {
		return ginlock.New(p.locks, keyfuncs.Join(user, chat), append(more,
			middleware.WithBufferedBody(), middleware.WithWait(10*time.Second), middleware.WithMaxHold(10*time.Minute))...)
	}
	guarded := lockChat(middleware.WithQuota(p.budget), middleware.WithJoin(sharer), middleware.WithCaller(user),
		middleware.WithDetach(2*time.Second))

	router.POST("/chats/:chat/messages", authenticate, guarded, func(c *gin.Context) {
		text, _ := io.ReadAll(c.Request.Body)
		m := message{User: c.GetString("userID"), Chat: c.Param("chat"), Text: string(text)}
		c.String(http.StatusOK, converse(c.Request.Context(), m, func(reply) {}).String())
	})
	router.DELETE("/chats/:chat", authenticate, lockChat(middleware.WithInterrupt(30*time.Second)), func(c *gin.Context) {
		c.Status(http.StatusNoContent)
	})
}
