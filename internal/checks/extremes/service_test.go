package extremes_test

import (
	"context"
	"io"
	"net/http"
	"net/http/httptest"
	"strconv"
	"sync"
	"testing"

	"github.com/jackc/pgx/v5/pgxpool"
	"github.com/redis/go-redis/v9"
	"github.com/stretchr/testify/assert"
	"github.com/stretchr/testify/require"

	"github.com/reqlock/reqlock/httplock"
	"github.com/reqlock/reqlock/internal/testkit"
	"github.com/reqlock/reqlock/internal/testkit/guardtest"
	"github.com/reqlock/reqlock/internal/testkit/pgtest"
	"github.com/reqlock/reqlock/internal/testkit/redistest"
	"github.com/reqlock/reqlock/internal/testkit/sitetest"
	"github.com/reqlock/reqlock/internal/testkit/zktest"
	"github.com/reqlock/reqlock/keyfuncs"
	"github.com/reqlock/reqlock/middleware"
	"github.com/reqlock/reqlock/middleware/lock"
	"github.com/reqlock/reqlock/middleware/pglock"
	"github.com/reqlock/reqlock/middleware/redislock"
	"github.com/reqlock/reqlock/middleware/redsynclock"
	"github.com/reqlock/reqlock/middleware/zklock"
)

// must returns the result of a constructor whose arguments are valid.
func must[T any](value T, err error) T {
	if err != nil {
		panic(err)
	}
	return value
}

// servers holds the stores that all rows share.
type servers struct {
	redis    *redis.Client
	postgres *pgxpool.Pool

	// Only the full tier has these.
	quorum    []redis.UniversalClient
	zookeeper []string
}

func startServers(t *testing.T) servers {
	s := servers{redis: redistest.Start(t).Client(), postgres: pgtest.Pool(t, pgtest.Database(t))}
	require.NoError(t, pglock.Migrate(t.Context(), s.postgres))

	if testkit.Full {
		for _, master := range redistest.StartMasters(t, 3) {
			s.quorum = append(s.quorum, master.Client())
		}
		s.zookeeper = []string{zktest.Start(t).Addr()}
	}
	return s
}

// openServices returns a service for each kind of Locker in this tier. Each row adds its own memlock.
func (s servers) openServices(t *testing.T) map[string]service {
	services := map[string]service{
		"memlock":     {servers: s},
		"redislock":   s.open(t, func() closingLocker { return must(redislock.New(s.redis)) }),
		"redsynclock": s.open(t, func() closingLocker { return must(redsynclock.New(s.redis)) }),
		"pglock":      s.open(t, func() closingLocker { return must(pglock.New(s.postgres)) }),
	}

	if testkit.Full {
		services["redislock-quorum"] = s.open(t, func() closingLocker { return must(redislock.NewQuorum(s.quorum)) })
		services["redsynclock-quorum"] = s.open(t, func() closingLocker { return must(redsynclock.NewQuorum(s.quorum)) })
		services["zklock"] = s.open(t, func() closingLocker {
			return must(zklock.New(s.zookeeper, zklock.WithTimeout(testkit.LongTimeout)))
		})
	}
	return services
}

type closingLocker interface {
	lock.Locker
	io.Closer
}

// open returns a service whose Lockers are closed when the test ends.
func (s servers) open(t *testing.T, newLocker func() closingLocker) service {
	opened := service{servers: s}
	for i := range opened.pods {
		locks := newLocker()
		t.Cleanup(func() { assert.NoError(t, locks.Close()) })
		opened.pods[i] = locks
	}
	return opened
}

// A service has two pods, each with its own Locker.
type service struct {
	servers
	pods [2]lock.Locker
}

const callers = 20

// concurrently runs f for each caller, with the Locker of that caller's pod.
func (s service) concurrently(f func(caller int, l lock.Locker)) {
	var running sync.WaitGroup
	for caller := range callers {
		running.Go(func() { f(caller, s.pods[caller%len(s.pods)]) })
	}
	running.Wait()
}

// ownKey returns a key that no other caller or test uses.
func ownKey(t *testing.T, caller int) string { return t.Name() + strconv.Itoa(caller) }

// user is the key function of all guards.
var user = keyfuncs.Header("X-User")

// A guardFunc creates the guard of one pod. It adds opts to its own options.
type guardFunc func(l lock.Locker, opts ...middleware.Option) (*middleware.Guard, error)

// with returns a guardFunc for options that need no store.
func with(own ...middleware.Option) guardFunc {
	return func(l lock.Locker, opts ...middleware.Option) (*middleware.Guard, error) {
		return middleware.NewGuard(l, user, append(opts, own...)...)
	}
}

// withFeature returns a guardFunc for an option that needs the store of the pod's Locker.
func withFeature(feature func(lock.Locker) middleware.Option) guardFunc {
	return func(l lock.Locker, opts ...middleware.Option) (*middleware.Guard, error) {
		return with(feature(l))(l, opts...)
	}
}

// plus returns newGuard with more options, which replace those of the caller.
func (newGuard guardFunc) plus(own ...middleware.Option) guardFunc {
	return func(l lock.Locker, opts ...middleware.Option) (*middleware.Guard, error) {
		return newGuard(l, append(opts, own...)...)
	}
}

// A site has an HTTP server for each pod.
type site []*httptest.Server

type disconnectKey struct{}

// serve puts handler behind a guard on each pod. The test fails if a guard warns about a request.
func (s service) serve(t *testing.T, newGuard guardFunc, handler http.HandlerFunc) (pods site) {
	for _, l := range s.pods {
		var events guardtest.Events
		guard, err := newGuard(l, middleware.WithObserver(events.Observe), middleware.WithWait(testkit.LongTimeout))
		require.NoError(t, err)
		setUpProblems := events.Problems()
		assert.NotContains(t, setUpProblems, "missing_unit")
		t.Cleanup(func() { assert.Equal(t, setUpProblems, events.Problems()) })

		guarded := httplock.Wrap(guard)(handler)
		pods = append(pods, sitetest.Serve(t, http.HandlerFunc(func(w http.ResponseWriter, r *http.Request) {
			ctx, cancel := context.WithCancel(r.Context())
			defer cancel()
			guarded.ServeHTTP(w, r.WithContext(context.WithValue(ctx, disconnectKey{}, cancel)))
		}), false))
	}
	return pods
}

// disconnect cancels the context outside the guard without a cause, which counts as a disconnect.
func disconnect(r *http.Request) { r.Context().Value(disconnectKey{}).(context.CancelFunc)() }

// post sends a request for key to the pod of caller. A failed request has the status 0.
func (s site) post(t *testing.T, caller int, key string, changes ...sitetest.Change) (status int, body string) {
	ctx, cancel := context.WithTimeout(t.Context(), testkit.LongTimeout)
	defer cancel()

	pod := s[caller%len(s)]
	common := []sitetest.Change{sitetest.Context(ctx), sitetest.Set("X-User", key), sitetest.Body("{}"), sameHost}
	answer := sitetest.Post(pod.Client(), pod.URL, append(common, changes...)...)
	if !assert.NoError(t, answer.Err) {
		return 0, ""
	}
	return answer.StatusCode, answer.Text
}

// sameHost makes requests to different pods equal.
func sameHost(r *http.Request) { r.Host = "shop.example" }
