package recipes_test

import (
	"context"
	"database/sql"
	"fmt"
	"net"
	"net/http"
	"net/http/httptest"
	"strings"
	"sync"
	"sync/atomic"
	"testing"
	"time"

	"github.com/gin-gonic/gin"
	"github.com/go-redsync/redsync/v4"
	redigopool "github.com/go-redsync/redsync/v4/redis/redigo"
	redigo "github.com/gomodule/redigo/redis"
	"github.com/stretchr/testify/assert"
	"github.com/stretchr/testify/require"

	"github.com/reqlock/reqlock/ginlock"
	"github.com/reqlock/reqlock/internal/testkit/pgtest"
	"github.com/reqlock/reqlock/internal/testkit/redistest"
	"github.com/reqlock/reqlock/internal/testkit/sitetest"
	"github.com/reqlock/reqlock/keyfuncs"
	"github.com/reqlock/reqlock/middleware"
	"github.com/reqlock/reqlock/middleware/lock"
	"github.com/reqlock/reqlock/middleware/preset"
	"github.com/reqlock/reqlock/middleware/redsynclock"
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

// openDatabase returns a new database in which the statements have run.
func openDatabase(t *testing.T, statements ...string) *sql.DB {
	url := pgtest.Database(t)
	for _, statement := range statements {
		pgtest.Exec(t, url, statement)
	}

	db, err := sql.Open("pgx", url)
	require.NoError(t, err)
	t.Cleanup(func() { _ = db.Close() })
	return db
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
				return addWithdrawals(router, locks, user, user, func(c *gin.Context) {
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

func TestSenderThatNeverWaitsNeedsIgnoreDisconnect(t *testing.T) {
	guard, err := preset.Webhook(sitetest.OpenLocks(t, redistest.Start(t)), preset.WebhookConfig{
		Source:  "sensor",
		EventID: keyfuncs.Header("Event"),
		Verify:  func(*http.Request, []byte) error { return nil },
	}, middleware.WithDetach(time.Minute))
	require.NoError(t, err)

	logged := make(chan int, 1)
	router := gin.New()
	router.Use(func(c *gin.Context) {
		<-c.Request.Context().Done() // The disconnect arrives before the handler starts.
		c.Next()
		logged <- c.Writer.Status()
	})
	process := func(c *gin.Context) { c.Status(http.StatusNoContent) }
	router.POST("/without", ginlock.Wrap(guard), process)
	router.POST("/with", ignoreDisconnect, ginlock.Wrap(guard), process)
	server := sitetest.Serve(t, router, false)

	sendAndClose := func(path string) (status int) {
		conn, err := net.Dial("tcp", server.Listener.Addr().String())
		require.NoError(t, err)
		_, err = fmt.Fprintf(conn, "POST %s HTTP/1.1\r\nHost: shop\r\nEvent: %[1]s\r\n\r\n", path)
		require.NoError(t, err)
		require.NoError(t, conn.Close())
		return <-logged
	}
	assert.Equal(t, 499, sendAndClose("/without"))
	assert.Equal(t, http.StatusNoContent, sendAndClose("/with"))
}

func TestRedsyncOnAnotherClientIsExcluded(t *testing.T) {
	server := redistest.Start(t)
	pool := &redigo.Pool{Dial: func() (redigo.Conn, error) { return redigo.Dial("tcp", server.Addr()) }}
	defer pool.Close()
	mutex := redsync.New(redigopool.NewPool(pool)).NewMutex("order", redsync.WithExpiry(time.Minute))
	locks, err := redsynclock.New(server.Client(), redsynclock.WithPrefix(""))
	require.NoError(t, err)
	defer locks.Close()

	require.NoError(t, mutex.TryLock())
	_, err = locks.Acquire(t.Context(), "order", lock.Options{})
	require.ErrorIs(t, err, lock.ErrBusy)
	_, err = mutex.Unlock()
	require.NoError(t, err)

	lease, err := locks.Acquire(t.Context(), "order", lock.Options{})
	require.NoError(t, err)
	var taken *redsync.ErrTaken
	require.ErrorAs(t, mutex.TryLock(), &taken)
	require.NoError(t, lease.Release(t.Context()))
}
