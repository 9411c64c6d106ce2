package existing_test

import (
	"context"
	"database/sql"
	"fmt"
	"io"
	"net/http"
	"net/http/httptest"
	"net/url"
	"strings"
	"sync"
	"sync/atomic"
	"testing"
	"testing/synctest"
	"time"

	"github.com/gin-gonic/gin"
	redis8 "github.com/go-redis/redis/v8"
	"github.com/go-redsync/redsync/v4"
	redsyncredis "github.com/go-redsync/redsync/v4/redis"
	goredis8 "github.com/go-redsync/redsync/v4/redis/goredis/v8"
	redigopool "github.com/go-redsync/redsync/v4/redis/redigo"
	rueidispool "github.com/go-redsync/redsync/v4/redis/rueidis"
	redigo "github.com/gomodule/redigo/redis"
	"github.com/gorilla/mux"
	"github.com/redis/rueidis"
	"github.com/redis/rueidis/rueidiscompat"
	"github.com/stretchr/testify/assert"
	"github.com/stretchr/testify/require"

	"github.com/reqlock/reqlock/internal/e2e/fakemodel"
	"github.com/reqlock/reqlock/internal/testkit/pgtest"
	"github.com/reqlock/reqlock/internal/testkit/redistest"
	"github.com/reqlock/reqlock/internal/testkit/sitetest"
	"github.com/reqlock/reqlock/keyfuncs"
	"github.com/reqlock/reqlock/middleware"
	"github.com/reqlock/reqlock/middleware/lock"
	"github.com/reqlock/reqlock/middleware/memlock"
	"github.com/reqlock/reqlock/middleware/quota"
	"github.com/reqlock/reqlock/middleware/redsynclock"
	"github.com/reqlock/reqlock/middleware/replay"
)

const (
	ann    = "aaaaaaaa-0000-4000-8000-000000000001"
	bob    = "bbbbbbbb-0000-4000-8000-000000000002"
	nobody = "cccccccc-0000-4000-8000-000000000003"
)

var (
	user     = keyfuncs.Header("X-User")
	userKey  = keyfuncs.Join(keyfuncs.Const("user"), user)
	jsonBody = sitetest.Set("Content-Type", "application/json")
)

// startPods starts two pods on one Redis, and returns a function that posts to either of them.
func startPods(t *testing.T, addRoutes func(*gin.Engine, lock.Locker) error) func(pod int, path string, changes ...sitetest.Change) sitetest.Answer {
	redis := redistest.Start(t)
	var pods []*httptest.Server
	for range 2 {
		router := gin.New()
		require.NoError(t, addRoutes(router, sitetest.OpenLocks(t, redis)))
		pods = append(pods, sitetest.Serve(t, router, false))
	}

	return func(pod int, path string, changes ...sitetest.Change) sitetest.Answer {
		behindBalancer := func(r *http.Request) { r.Host = "shop.example" }
		server := pods[pod%len(pods)]
		return sitetest.Post(server.Client(), server.URL+path, append(changes, behindBalancer)...)
	}
}

// postInMemory calls h without a connection, so it also works on a fake clock.
func postInMemory(h http.Handler, path string, changes ...sitetest.Change) *httptest.ResponseRecorder {
	w, r := httptest.NewRecorder(), httptest.NewRequest(http.MethodPost, path, nil)
	for _, change := range changes {
		change(r)
	}
	h.ServeHTTP(w, r)
	return w
}

func TestAnonymousRequestStillGets401(t *testing.T) {
	currentUser := func(c *gin.Context) (*customer, error) {
		if c.GetHeader("X-User") == "" {
			return nil, http.ErrNoCookie
		}
		return &customer{ID: c.GetHeader("X-User")}, nil
	}
	post := startPods(t, func(router *gin.Engine, locks lock.Locker) error {
		addCheckout(router, locks, currentUser, func(c *gin.Context) {
			lease, _ := lock.From(c)
			c.String(http.StatusOK, lease.Key())
		})
		return nil
	})

	assert.Equal(t, http.StatusUnauthorized, post(0, "/checkout", sitetest.Set("X-User", "")).StatusCode)
	assert.Equal(t, "user:ann", post(0, "/checkout", sitetest.Set("X-User", "ann")).Text)
}

// newShop has every recipe that changes a balance, for the manual's test of keys.
func newShop(t *testing.T, locks lock.Locker) http.Handler {
	user := keyfuncs.Header("X-User-ID")
	key := keyfuncs.Join(keyfuncs.Const("user"), user)
	identify := func(*gin.Context) {}
	succeed := func(c *gin.Context) { c.Status(http.StatusCreated) }

	router := gin.New()
	addCouponCheckout(router, locks, key, identify, succeed)
	require.NoError(t, addTransfers(router, locks, key, user, succeed, succeed))
	require.NoError(t, addUnkeyed(router, locks, key, user, succeed))
	return router
}

func TestCheckoutNeedsNoCoupon(t *testing.T) {
	router := newShop(t, memlock.New())
	for _, body := range []string{``, `{}`, `{"coupon":null}`, `{"coupon":""}`, `{"coupon":" "}`} {
		assert.Equal(t, http.StatusCreated, postInMemory(router, "/checkout", sitetest.Set("X-User-ID", ann), sitetest.Body(body)).Code, body)
	}
}

func TestPaymentsToOneShopRunConcurrently(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		router, start := gin.New(), time.Now()
		require.NoError(t, addTransfers(router, memlock.New(), userKey, user, func(c *gin.Context) {
			time.Sleep(time.Second)
			c.Status(http.StatusCreated)
		}, nil))

		var all sync.WaitGroup
		for i := range 100 {
			all.Go(func() {
				assert.Equal(t, http.StatusCreated, postInMemory(router, "/payments", sitetest.Set("X-User", fmt.Sprint(i)),
					sitetest.Set("Idempotency-Key", "k"), jsonBody, sitetest.Body(`{"to":"shop"}`)).Code)
			})
		}
		all.Wait()
		assert.Equal(t, time.Second, time.Since(start))
	})
}

// Only the payer is locked, so the two transactions run concurrently.
func TestOppositePaymentsDoNotDeadlockInPostgreSQL(t *testing.T) {
	database := pgtest.Database(t)
	pgtest.Exec(t, database, "CREATE TABLE accounts (id text PRIMARY KEY, balance bigint)")
	pgtest.Exec(t, database, "INSERT INTO accounts VALUES ('ann', 100), ('bob', 100)")
	// Each update is slow, so that a transaction still holds its first row when the other one starts.
	pgtest.Exec(t, database, "CREATE FUNCTION pause() RETURNS trigger LANGUAGE plpgsql AS 'BEGIN PERFORM pg_sleep(0.2); RETURN NULL; END'")
	pgtest.Exec(t, database, "CREATE TRIGGER slow AFTER UPDATE ON accounts FOR EACH ROW EXECUTE FUNCTION pause()")
	db, err := sql.Open("pgx", database)
	require.NoError(t, err)
	defer db.Close()

	transfer := func(c *gin.Context) {
		var body struct {
			To     string
			Amount int64
		}
		assert.NoError(t, c.BindJSON(&body))

		ctx := c.Request.Context()
		tx, err := db.BeginTx(ctx, nil)
		if !assert.NoError(t, err) {
			return
		}
		defer tx.Rollback()

		assert.NoError(t, changeBalances(ctx, tx, c.GetHeader("X-User"), body.To, body.Amount))
		assert.NoError(t, tx.Commit())
		c.Status(http.StatusCreated)
	}
	post := startPods(t, func(router *gin.Engine, locks lock.Locker) error {
		return addTransfers(router, locks, userKey, user, transfer, nil)
	})

	pay := func(pod int, payer, body string) {
		got := post(pod, "/payments", jsonBody, sitetest.Set("X-User", payer), sitetest.Set("Idempotency-Key", "k"), sitetest.Body(body))
		if assert.NoError(t, got.Err) {
			assert.Equal(t, http.StatusCreated, got.StatusCode, got.Text)
		}
	}
	var both sync.WaitGroup
	both.Go(func() { pay(0, "ann", `{"to":"bob","amount":30}`) })
	both.Go(func() { pay(1, "bob", `{"to":"ann","amount":5}`) })
	both.Wait()

	var balances string
	require.NoError(t, db.QueryRow("SELECT string_agg(id || '=' || balance, ' ' ORDER BY id) FROM accounts").Scan(&balances))
	assert.Equal(t, "ann=75 bob=125", balances)
}

func TestOppositeTransfersAreAllServed(t *testing.T) {
	balances := map[string]*atomic.Int64{ann: {}, bob: {}}
	post := startPods(t, func(router *gin.Engine, locks lock.Locker) error {
		return addTransfers(router, locks, userKey, user, nil, func(c *gin.Context) {
			var body struct{ To string }
			assert.NoError(t, c.BindJSON(&body))
			for name, change := range map[string]int64{c.GetHeader("X-User"): -1, strings.ToLower(body.To): 1} {
				balance := balances[name].Load() // Without the locks, concurrent changes are lost.
				time.Sleep(time.Millisecond)
				balances[name].Store(balance + change)
			}
			c.Status(http.StatusCreated)
		})
	})

	transfer := func(i int, from, to string) sitetest.Answer {
		return post(i/2, "/transfers", jsonBody, sitetest.Set("X-User", from), sitetest.Set("Idempotency-Key", fmt.Sprint(i)),
			sitetest.Body(fmt.Sprintf(`{"to":%q}`, strings.ToUpper(to))))
	}

	var all sync.WaitGroup
	for i := range 41 {
		all.Go(func() {
			names := []string{ann, bob}
			if got := transfer(i, names[i%2], names[1-i%2]); assert.NoError(t, got.Err) {
				assert.Equal(t, http.StatusCreated, got.StatusCode, got.Text)
			}
		})
	}
	all.Wait()

	assert.Equal(t, "true", transfer(0, ann, bob).Header.Get(replay.ReplayedHeader))
	assert.Equal(t, http.StatusUnprocessableEntity, transfer(0, ann, nobody).StatusCode)
	assert.Equal(t, []int64{-1, 1}, []int64{balances[ann].Load(), balances[bob].Load()})
	assert.Equal(t, http.StatusCreated, transfer(50, ann, ann).StatusCode)
}

func TestDoubleClickWithoutAKeyDebitsOnce(t *testing.T) {
	var debits atomic.Int32
	post := startPods(t, func(router *gin.Engine, locks lock.Locker) error {
		router.Use(func(c *gin.Context) { c.Header("Cache-Control", "no-store") })
		return addUnkeyed(router, locks, user, user, func(c *gin.Context) { c.String(http.StatusOK, "debit %d", debits.Add(1)) })
	})
	var clicks sync.WaitGroup
	for pod := range 2 {
		clicks.Go(func() { assert.Equal(t, "debit 1", post(pod, "/withdrawals", sitetest.Body("5")).Text) })
	}
	clicks.Wait()
	assert.Equal(t, "debit 2", post(0, "/withdrawals", sitetest.Body("6")).Text)
}

// The client gives up after the debit and before the response, and then repeats its request.
func TestRepeatAfterTheClientsTimeoutDebitsOnce(t *testing.T) {
	for name, respond := range map[string]func(c *gin.Context, receipt string){
		"JSON":       func(c *gin.Context, receipt string) { c.JSON(http.StatusOK, gin.H{"receipt": receipt}) },
		"large page": func(c *gin.Context, receipt string) { c.String(http.StatusOK, receipt+strings.Repeat(" ", 200_000)) },
		"after another query": func(c *gin.Context, receipt string) {
			if err := c.Request.Context().Err(); err != nil { // as a database driver does
				c.Status(http.StatusInternalServerError)
				return
			}
			c.JSON(http.StatusOK, gin.H{"receipt": receipt})
		},
	} {
		t.Run(name, func(t *testing.T) {
			var debits atomic.Int32
			patience, giveUp := context.WithCancel(t.Context())
			defer giveUp()
			firstEnded := make(chan struct{})
			noteEnd := sync.OnceFunc(func() { close(firstEnded) })

			post := startPods(t, func(router *gin.Engine, locks lock.Locker) error {
				router.Use(func(c *gin.Context) {
					defer noteEnd()
					c.Set("connection", c.Request.Context())
					c.Next()
				})
				return addUnkeyed(router, locks, user, user, func(c *gin.Context) {
					debit := debits.Add(1)
					if debit == 1 {
						giveUp()
						<-c.MustGet("connection").(context.Context).Done()
					}
					respond(c, fmt.Sprint("debit ", debit))
				})
			})

			require.ErrorIs(t, post(0, "/withdrawals", sitetest.Body("5"), sitetest.Context(patience)).Err, context.Canceled)
			<-firstEnded

			repeated := post(1, "/withdrawals", sitetest.Body("5"))
			require.EqualValues(t, 1, debits.Load())
			assert.Contains(t, repeated.Text, "debit 1")
		})
	}
}

func TestGorillaRouteLocksItsPathValue(t *testing.T) {
	router := mux.NewRouter()
	addGorillaRoute(router, memlock.New(), http.HandlerFunc(func(w http.ResponseWriter, r *http.Request) {
		lease, _ := lock.From(r.Context())
		_, _ = io.WriteString(w, lease.Key())
	}))
	assert.Equal(t, "order:42", postInMemory(router, "/orders/042").Body.String())
}

func TestErrorWithStatus200IsNotReplayed(t *testing.T) {
	var runs atomic.Int32
	post := startPods(t, func(router *gin.Engine, locks lock.Locker) error {
		guard, err := envelopeGuard(locks, user)
		router.POST("/", guard, func(c *gin.Context) {
			c.JSON(http.StatusOK, gin.H{"code": []string{"try_again", "ok", "paid_twice"}[runs.Add(1)-1]})
		})
		return err
	})

	key := sitetest.Set("Idempotency-Key", "k")
	for pod, code := range []string{"try_again", "ok", "ok"} {
		assert.JSONEq(t, fmt.Sprintf(`{"code":%q}`, code), post(pod, "/", key).Text)
	}

	denied := post(0, "/", key, sitetest.Body("other"))
	assert.Equal(t, http.StatusOK, denied.StatusCode)
	assert.Contains(t, denied.Text, `"code":"reused"`)
}

func TestGatewayChargesWithoutALock(t *testing.T) {
	var calls atomic.Int32
	finish := make(chan struct{})
	model := sitetest.Serve(t, http.HandlerFunc(func(w http.ResponseWriter, r *http.Request) {
		calls.Add(1)
		request, _ := io.ReadAll(r.Body)
		w.Header().Set("Set-Cookie", "cdn=1")
		w.Header().Set("Content-Type", fakemodel.Chat.ContentType)
		_, _ = io.WriteString(w, fakemodel.Chat.Head)
		_ = http.NewResponseController(w).Flush()
		select {
		case <-finish:
			_, _ = io.WriteString(w, fakemodel.Chat.Tail(string(request)))
		case <-r.Context().Done():
		}
	}), false)

	upstream, err := url.Parse(model.URL)
	require.NoError(t, err)
	limits := func(*http.Request) []quota.Limit {
		return []quota.Limit{quota.Tokens(2*fakemodel.Chat.Tokens, quota.PerMonth(nil))}
	}
	budget, err := quota.For(sitetest.OpenLocks(t, redistest.Start(t)), []quota.Scope{{Name: "user", Subject: user, Limits: limits}})
	require.NoError(t, err)
	mux := http.NewServeMux()
	addGateway(mux, upstream, user, budget)
	gateway := sitetest.Serve(t, mux, false)

	start := func(query string) *http.Response {
		r, err := http.NewRequestWithContext(t.Context(), http.MethodPost, gateway.URL+"/v1/chat/completions?"+query, nil)
		require.NoError(t, err)
		for _, change := range []sitetest.Change{jsonBody, sitetest.Set("X-User", "ann"), sitetest.Body(fakemodel.Chat.Request)} {
			change(r)
		}
		response, err := gateway.Client().Do(r)
		require.NoError(t, err)
		return response
	}

	// One user runs two different calls concurrently, and a duplicate shares the first.
	running := []*http.Response{start("a"), start("b"), start("a")}
	assert.Equal(t, "joined", running[2].Header.Get(middleware.RoleHeader))

	close(finish)
	for _, response := range running {
		assert.Contains(t, sitetest.Read(response, nil).Text, fakemodel.LastText)
	}

	assert.Equal(t, http.StatusTooManyRequests, sitetest.Read(start("c"), nil).StatusCode)
	assert.EqualValues(t, 2, calls.Load())
}

func TestRedsyncOnAnotherClientIsExcluded(t *testing.T) {
	server := redistest.Start(t)
	addr := server.Addr()
	v8 := redis8.NewClient(&redis8.Options{Addr: addr})
	defer v8.Close()
	pool := &redigo.Pool{Dial: func() (redigo.Conn, error) { return redigo.Dial("tcp", addr) }}
	defer pool.Close()
	rue, err := rueidis.NewClient(rueidis.ClientOption{InitAddress: []string{addr}})
	require.NoError(t, err)
	defer rue.Close()

	locks, err := redsynclock.New(server.Client(), redsynclock.WithPrefix(""))
	require.NoError(t, err)
	defer locks.Close()

	for name, pool := range map[string]redsyncredis.Pool{
		"go-redis v8": goredis8.NewPool(v8),
		"redigo":      redigopool.NewPool(pool),
		"rueidis":     rueidispool.NewPool(rueidiscompat.NewAdapter(rue)),
	} {
		mutex := redsync.New(pool).NewMutex(name, redsync.WithExpiry(time.Minute))
		require.NoError(t, mutex.TryLock(), name)
		_, err := locks.Acquire(t.Context(), name, lock.Options{})
		require.ErrorIs(t, err, lock.ErrBusy, name)
		_, err = mutex.Unlock()
		require.NoError(t, err, name)

		lease, err := locks.Acquire(t.Context(), name, lock.Options{})
		require.NoError(t, err, name)
		var taken *redsync.ErrTaken
		require.ErrorAs(t, mutex.TryLock(), &taken, name)
		require.NoError(t, lease.Release(t.Context()))
	}
}
