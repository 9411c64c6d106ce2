package redislock_test

import (
	"bytes"
	"context"
	"fmt"
	"net"
	"strings"
	"sync"
	"testing"
	"time"

	"github.com/stretchr/testify/assert"
	"github.com/stretchr/testify/require"

	"github.com/reqlock/reqlock/internal/testkit/redistest"
	"github.com/reqlock/reqlock/middleware/lock"
	"github.com/reqlock/reqlock/middleware/redislock"
)

// One connection receives the grants for all keys.
func TestOneSubscriptionPerProcess(t *testing.T) {
	t.Parallel()
	server := redistest.Start(t)
	a, b := open(t, server.Client()), open(t, server.Client())

	var all sync.WaitGroup
	var leases []lock.Lease
	for i := range 50 {
		key := fmt.Sprint("key", i)
		leases = append(leases, acquire(t, a, key, lock.Options{TTL: longTTL}))
		all.Go(func() {
			lease, err := b.Acquire(t.Context(), key, lock.Options{TTL: longTTL, Wait: time.Minute})
			if assert.NoError(t, err) {
				assert.NoError(t, lease.Release(t.Context()))
			}
		})
	}

	require.Eventually(t, func() bool { return len(server.Keys("*:queue")) == 50 }, patience, time.Millisecond)
	subscribed, err := server.Client().Do(t.Context(), "client", "list", "type", "pubsub").Text()
	require.NoError(t, err)
	require.Len(t, splitLines(subscribed), 1, subscribed)

	for _, lease := range leases {
		release(t, lease)
	}
	all.Wait()
}

// Without its subscription, a leader would look dead, and a duplicate would run the handler again.
func TestTimeoutOfACommandKeepsTheSubscription(t *testing.T) {
	inBubble(t, func(t *testing.T, f *fake) {
		l := f.open()
		acquire(t, f.peer(), "key", lock.Options{TTL: longTTL})
		startWaiter(t.Context(), l, lock.Options{})
		require.Len(t, f.takeCalls().Named("subscribe"), 1)

		f.silence()
		requireAcquireFails(t, l, "another", lock.Options{})
		time.Sleep(3 * time.Second)
		f.heal()
		requireRecovered(t, l, "another")

		assert.Len(t, f.admin.PubSubChannels(t.Context(), "*").Val(), 1)
		assert.Empty(t, f.takeCalls().Named("subscribe"))
	})
}

// The lease must end in time even if the grant message was delayed or lost.
func TestGrantedLeaseEndsBeforeItExpiresInRedis(t *testing.T) {
	const ttl = 3 * time.Second // the waiter repeats its acquire after a third of the TTL
	for name, onMessage := range map[string]func() bool{
		"message late": func() bool { time.Sleep(ttl/3 - 200*time.Millisecond); return true },
		"message lost": func() bool { return false },
	} {
		runInBubble(t, name, func(t *testing.T, f *fake) {
			waiter := f.openWith(f.clientWithDialer(20, func(ctx context.Context) (net.Conn, error) {
				conn, err := f.link.Dial(ctx, "tcp", f.addr)
				return messageConn{conn, onMessage}, err
			}))

			lease := acquire(t, f.peer(), "key", lock.Options{})
			pending := startWaiter(t.Context(), waiter, lock.Options{TTL: ttl})
			release(t, lease)
			requireEndsBeforeItsLock(t, requireGranted(t, pending, ttl/3), ttl, f)
		})
	}
}

// A lease is renewed normally if it arrived in a grant message, or in the reply to the
// previous holder's release.
func TestGrantedLeaseIsRenewed(t *testing.T) {
	inBubble(t, func(t *testing.T, f *fake) {
		const ttl = 2 * time.Second
		l := f.open(redislock.WithHandoff(1))
		for _, waiter := range []*redislock.Locker{f.peer(), l} {
			lease := acquire(t, l, "key", lock.Options{})
			pending := startWaiter(t.Context(), waiter, lock.Options{TTL: ttl})
			release(t, lease)
			next := requireGrantedNow(t, pending)
			requireAlive(t, next, 2*ttl)
			release(t, next)
		}
	})
}

// The waiter must get the lock long before it would repeat its acquire.
func TestHandoffSurvivesCutsAroundTheRelease(t *testing.T) {
	for name, disrupt := range map[string]func(*fake){
		"cut":             func(f *fake) { f.link.Cut() },
		"both sides cut":  func(f *fake) { f.link.Cut(); f.peers.Cut() },
		"scripts flushed": (*fake).flushScripts,
	} {
		runInBubble(t, name, func(t *testing.T, f *fake) {
			holder, waiter := f.peer(), f.open()
			for step := range 6 { // from before the release until after the grant
				lease := acquire(t, holder, "key", lock.Options{TTL: longTTL})
				pending := startWaiter(t.Context(), waiter, lock.Options{})

				time.AfterFunc(time.Duration(step)*latency, func() { disrupt(f) })
				time.Sleep(latency * 3 / 2)
				release(t, lease)
				release(t, requireGranted(t, pending, 20*time.Millisecond)) // the waiter's first pause
				time.Sleep(time.Second)
			}
		})
	}
}

func TestWaiterGetsAGrantThatRacesWithItsSubscription(t *testing.T) {
	inBubble(t, func(t *testing.T, f *fake) {
		holder := f.peer()
		for step := range 16 {
			waiter := f.open() // has not subscribed yet
			lease := acquire(t, holder, "key", lock.Options{TTL: longTTL})
			pending := acquireLater(t.Context(), waiter, lock.Options{TTL: longTTL, Wait: time.Minute})

			time.Sleep(time.Duration(step) * latency)
			release(t, lease)
			release(t, requireGrantedNow(t, pending))
			require.NoError(t, waiter.Close())
		}
	})
}

// Redis grants the lock to a process that reads no messages. The next waiter gets the lock after
// one TTL, and the first process must not use its expired grant.
func TestGrantToAnUnreachableWaiterExpires(t *testing.T) {
	inBubble(t, func(t *testing.T, f *fake) {
		const ttl = 2 * time.Second
		o := lock.Options{TTL: ttl}
		lease := acquire(t, f.peer(), "key", o)
		unreachable := startWaiter(t.Context(), f.open(longTimeout), o)
		pending := startWaiter(t.Context(), f.peer(), o)
		f.silence()
		release(t, lease)
		granted := time.Now()
		next := requireGranted(t, pending, ttl+5*time.Millisecond)
		require.GreaterOrEqual(t, time.Since(granted), ttl)

		f.heal()
		requireAlive(t, next, ttl)
		require.Empty(t, unreachable, "the key has two holders")
		release(t, next)
		require.Greater(t, requireGrantedNow(t, unreachable).Fence(), next.Fence())
	})
}

func TestKilledWaiterIsSkippedImmediately(t *testing.T) {
	inBubble(t, func(t *testing.T, f *fake) {
		lease := acquire(t, f.peer(), "key", lock.Options{})
		startWaiter(t.Context(), f.open(), lock.Options{})
		pending := startWaiter(t.Context(), f.peer(), lock.Options{})
		f.disconnect()
		settle()
		require.Len(t, f.queue(), 2)
		release(t, lease)
		release(t, requireGrantedNow(t, pending))
	})
}

// A grant that is older than the waiter's last reply must be ignored, because its lease
// may have expired long ago.
func TestStaleOrMalformedGrantMessageIsIgnored(t *testing.T) {
	inBubble(t, func(t *testing.T, f *fake) {
		lease := acquire(t, f.peer(), "key", lock.Options{})
		pending := startWaiter(t.Context(), f.open(), lock.Options{})
		token := f.queue()[0].Member.(string)
		inbox := strings.Fields(f.admin.HGet(t.Context(), "reqlock:{key}:entries", token).Val())[2]

		for _, message := range []string{
			fmt.Sprint(token, " ", lease.Fence()), fmt.Sprint(token, " ", lease.Fence()-1), // too old
			fmt.Sprint("stranger ", lease.Fence()+1e9), token, token + " x", "", // malformed, or for another token
		} {
			require.EqualValues(t, 1, f.admin.Publish(t.Context(), inbox, message).Val())
			settle()
			require.Empty(t, pending, "the waiter accepted %q", message)
		}

		release(t, lease)
		release(t, requireGrantedNow(t, pending))
	})
}

// A messageConn calls onMessage for each grant message, and drops the message if it returns false.
type messageConn struct {
	net.Conn
	onMessage func() bool
}

func (c messageConn) Read(b []byte) (int, error) {
	for {
		n, err := c.Conn.Read(b)
		if !bytes.Contains(b[:n], []byte("\r\nmessage\r\n")) || c.onMessage() {
			return n, err
		}
	}
}
