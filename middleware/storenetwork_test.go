package middleware_test

import (
	"context"
	"fmt"
	"io"
	"net/http"
	"net/http/httptest"
	"runtime"
	"strings"
	"sync"
	"sync/atomic"
	"testing"
	"testing/synctest"
	"time"

	"github.com/redis/go-redis/v9"
	"github.com/stretchr/testify/assert"
	"github.com/stretchr/testify/require"

	"github.com/reqlock/reqlock/httplock"
	"github.com/reqlock/reqlock/internal/testkit/bubble"
	"github.com/reqlock/reqlock/internal/testkit/guardtest"
	"github.com/reqlock/reqlock/middleware"
	"github.com/reqlock/reqlock/middleware/lock"
	"github.com/reqlock/reqlock/middleware/preset"
	"github.com/reqlock/reqlock/middleware/redislock"
	"github.com/reqlock/reqlock/middleware/redsynclock"
)

// A paymentsPod has preset.Payments on a Redis whose name has two addresses.
type paymentsPod struct {
	t             *testing.T
	locker        string
	store         *bubble.Store
	first, second *bubble.Link
	name          *bubble.Name
	client        *redis.Client
	locks         lock.Locker
	guard         *middleware.Guard
	events        guardtest.Events
	orders        atomic.Int64
}

// newPaymentsPod returns a pod that has its own Redis.
func newPaymentsPod(t *testing.T, locker string) *paymentsPod {
	p := &paymentsPod{t: t, locker: locker, store: bubble.NewStore(t, bubble.Single)}
	p.first = p.store.NewLink()
	p.second = p.store.NewLink()
	p.first.Delay(time.Millisecond, time.Millisecond)
	p.second.Delay(time.Millisecond, time.Millisecond)
	p.name = bubble.NewName(p.first, p.second)
	p.client = redis.NewClient(p.name.Options())
	t.Cleanup(func() { _ = p.client.Close() })
	return p
}

// onRedisLockers runs test in a bubble for each Redis Locker. The test must call start.
func onRedisLockers(t *testing.T, test func(*testing.T, *paymentsPod)) {
	for _, locker := range []string{"redislock", "redsynclock"} {
		t.Run(locker, func(t *testing.T) {
			bubble.Test(t, func(t *testing.T) {
				test(t, newPaymentsPod(t, locker))
			})
		})
	}
}

func (p *paymentsPod) start(opts ...middleware.Option) {
	var err error
	if p.locker == "redislock" {
		p.locks, err = redislock.New(p.client, redislock.WithObserver(p.events.Observe))
	} else {
		p.locks, err = redsynclock.New(p.client, redsynclock.WithObserver(p.events.Observe))
	}
	require.NoError(p.t, err)
	p.t.Cleanup(p.close)

	opts = append(opts, middleware.WithObserver(p.events.Observe))
	p.guard, err = preset.Payments(p.locks, preset.PaymentsConfig{User: user, Resource: user}, opts...)
	require.NoError(p.t, err)
}

// startWarm starts the pod, and opens the connections that one payment needs.
func (p *paymentsPod) startWarm(opts ...middleware.Option) {
	p.start(opts...)
	time.Sleep(time.Second)
	require.Equal(p.t, http.StatusOK, p.pay(p.newOrder(), respondOK))
}

func (p *paymentsPod) close() { assert.NoError(p.t, p.locks.(io.Closer).Close()) }

func (p *paymentsPod) newOrder() string { return fmt.Sprint(p.orders.Add(1)) }

// pay returns the status of a payment. A second call for the same order is a retry.
func (p *paymentsPod) pay(order string, handler http.HandlerFunc) int {
	w, r := httptest.NewRecorder(), httptest.NewRequest(http.MethodPost, "/", nil)
	r.Header.Set("X-User-ID", order)
	r.Header.Set("Idempotency-Key", "k")
	httplock.Wrap(p.guard)(handler).ServeHTTP(w, r)
	return w.Code
}

// payInBursts starts size payments together, once a second, and returns the number of failed payments.
func (p *paymentsPod) payInBursts(seconds, size int) int {
	var failed atomic.Int64
	var all sync.WaitGroup
	for range seconds {
		for range size {
			all.Go(func() {
				if p.pay(p.newOrder(), respondOK) != http.StatusOK {
					failed.Add(1)
				}
			})
		}
		time.Sleep(time.Second)
	}
	all.Wait()
	return int(failed.Load())
}

// startLongPayment starts a handler. finish ends that handler, and checks that it has kept its lease.
func (p *paymentsPod) startLongPayment() (finish func()) {
	started, end, status := make(chan struct{}), make(chan struct{}), make(chan int)
	go func() {
		status <- p.pay(p.newOrder(), func(w http.ResponseWriter, r *http.Request) {
			close(started)
			<-end
			assert.NoError(p.t, context.Cause(r.Context()))
			respondOK(w, r)
		})
	}()
	<-started

	return func() {
		close(end)
		assert.Equal(p.t, http.StatusOK, <-status)
	}
}

// requirePaymentWithin requires that a new payment succeeds within limit.
func (p *paymentsPod) requirePaymentWithin(limit time.Duration) {
	start := time.Now()
	status := p.pay(p.newOrder(), respondOK)
	require.Equal(p.t, http.StatusOK, status)
	require.Less(p.t, time.Since(start), limit)
}

// slowDials are faults that make every dial outlast a Locker's timeout.
var slowDials = map[string]func(*paymentsPod){
	"silent first address": func(p *paymentsPod) { p.first.Silence() },
	"slow DNS":             func(p *paymentsPod) { p.name.Delay(time.Second) },
}

func TestNewPodServesAlthoughEveryDialIsSlow(t *testing.T) {
	for name, begin := range slowDials {
		t.Run(name, func(t *testing.T) {
			onRedisLockers(t, func(t *testing.T, p *paymentsPod) {
				begin(p)
				p.start()

				p.requirePaymentWithin(5 * time.Second)
				assert.Zero(t, p.payInBursts(10, 4))
			})
		})
	}
}

func TestWarmPodReconnectsAlthoughEveryDialIsSlow(t *testing.T) {
	for name, begin := range slowDials {
		t.Run(name, func(t *testing.T) {
			onRedisLockers(t, func(t *testing.T, p *paymentsPod) {
				p.startWarm()
				finish := p.startLongPayment()
				defer finish()

				begin(p)
				p.first.SilenceOpen()
				p.requirePaymentWithin(5 * time.Second)
				assert.Zero(t, p.payInBursts(12, 2)) // longer than the TTL
			})
		})
	}
}

func TestPaymentDoesNotRunAgainOnAFormerPrimary(t *testing.T) {
	onRedisLockers(t, func(t *testing.T, p *paymentsPod) {
		former := p.first
		p.name.MoveTo(former)
		p.startWarm()

		other := newPaymentsPod(t, p.locker) // already uses the new primary
		other.start()
		promoted := other.store.NewLink()
		promoted.DelayDials(2 * time.Second)

		// The dials that hang when the name moves will reach the former primary.
		former.Silence()
		time.AfterFunc(6700*time.Millisecond, func() { p.name.MoveTo(promoted) })
		time.AfterFunc(7700*time.Millisecond, former.Resume)
		p.payInBursts(20, 2)

		charges := 0
		charge := func(w http.ResponseWriter, r *http.Request) {
			charges++
			respondOK(w, r)
		}
		require.Equal(t, http.StatusOK, other.pay("order", charge))
		require.Equal(t, http.StatusOK, p.pay("order", charge))
		assert.Equal(t, 1, charges)
	})
}

func TestOpenConnectionsServeWhileDialsFailLocally(t *testing.T) {
	for name, begin := range map[string]func(*paymentsPod){
		"DNS error": func(p *paymentsPod) { p.name.Fail() },
		"no free descriptor": func(p *paymentsPod) {
			p.first.ExhaustDescriptors()
			p.second.ExhaustDescriptors()
		},
	} {
		t.Run(name, func(t *testing.T) {
			onRedisLockers(t, func(t *testing.T, p *paymentsPod) {
				p.startWarm()
				finish := p.startLongPayment()
				defer finish()

				begin(p)
				assert.Zero(t, p.payInBursts(12, 4))
				assert.Empty(t, guardtest.Of[lock.BackendFailed](&p.events))
			})
		})
	}
}

// A timeout normally discards the idle connections, but no dial could replace them here.
func TestStallDuringADNSErrorKeepsTheLeases(t *testing.T) {
	for _, stall := range []time.Duration{2 * time.Second, 4 * time.Second} {
		t.Run(stall.String(), func(t *testing.T) {
			onRedisLockers(t, func(t *testing.T, p *paymentsPod) {
				p.startWarm()
				finish := p.startLongPayment()
				defer finish()

				p.name.Fail()
				time.AfterFunc(4*time.Second, p.first.Silence)
				time.AfterFunc(4*time.Second+stall, p.first.Resume)
				p.payInBursts(20, 2)
			})
		})
	}
}

// The name of a container can disappear together with its server.
func TestDNSErrorWithoutAnOpenConnectionIsRejectedAtOnce(t *testing.T) {
	onRedisLockers(t, func(t *testing.T, p *paymentsPod) {
		p.startWarm(middleware.WithOutageWait(0))
		p.name.Fail()
		p.first.Cut()

		start := time.Now()
		require.Equal(t, http.StatusServiceUnavailable, p.pay(p.newOrder(), respondOK))
		assert.Less(t, time.Since(start), 50*time.Millisecond)
	})
}

// beforeClaim is a hook that runs before each script for a record. The first such script is a claim.
type beforeClaim func()

func (beforeClaim) DialHook(next redis.DialHook) redis.DialHook { return next }

func (beforeClaim) ProcessPipelineHook(next redis.ProcessPipelineHook) redis.ProcessPipelineHook {
	return next
}

func (h beforeClaim) ProcessHook(next redis.ProcessHook) redis.ProcessHook {
	return func(ctx context.Context, cmd redis.Cmder) error {
		if strings.HasPrefix(cmd.Name(), "eval") && strings.Contains(cmd.String(), ":replay:") {
			h()
		}
		return next(ctx, cmd)
	}
}

func TestRetryRunsIfAClaimArrivesLongAfterAPartition(t *testing.T) {
	onRedisLockers(t, func(t *testing.T, p *paymentsPod) {
		var armed atomic.Bool
		p.client.AddHook(beforeClaim(func() {
			if armed.Swap(false) {
				p.first.Silence()
			}
		}))
		p.name.MoveTo(p.first)
		p.startWarm()

		armed.Store(true)
		time.AfterFunc(30*time.Second, p.first.ResumeDials)
		time.AfterFunc(53*time.Second, p.first.Resume) // TCP retransmits the claim.
		require.Equal(t, http.StatusServiceUnavailable, p.pay("order", respondOK))

		time.Sleep(time.Minute)
		assert.Equal(t, http.StatusOK, p.pay("order", respondOK))
	})
}

// goroutines returns the number of goroutines whose stack trace contains text.
func goroutines(text string) (n int) {
	stacks := make([]byte, 4<<20)
	stacks = stacks[:runtime.Stack(stacks, true)]
	for stack := range strings.SplitSeq(string(stacks), "\n\n") {
		if strings.Contains(stack, "synctest bubble") && strings.Contains(stack, text) {
			n++
		}
	}
	return n
}

func TestLongOutageNeedsFewSocketsAndCloseLeavesNone(t *testing.T) {
	onRedisLockers(t, func(t *testing.T, p *paymentsPod) {
		p.name.MoveTo(p.first)
		p.startWarm()

		p.first.Silence()
		for range 6 {
			require.Equal(t, 20*4, p.payInBursts(20, 4))
			assert.LessOrEqual(t, p.first.Sockets(), 15)
			assert.LessOrEqual(t, goroutines(""), 40)
		}

		p.close()
		synctest.Wait()
		assert.Zero(t, p.first.Sockets())
		assert.Zero(t, goroutines("/redisconn."))
	})
}
