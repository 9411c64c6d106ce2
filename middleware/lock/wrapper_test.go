package lock_test

import (
	"context"
	"math/rand/v2"
	"sync"
	"testing"
	"testing/synctest"
	"time"

	"github.com/stretchr/testify/assert"

	"github.com/reqlock/reqlock/middleware/lock"
	"github.com/reqlock/reqlock/middleware/memlock"
)

// A keyLogger is the wrapper from the guide to testing. It is not safe for concurrent use.
type keyLogger struct {
	*memlock.Locker
	keys []string
}

func (l *keyLogger) Acquire(ctx context.Context, key string, o lock.Options) (lock.Lease, error) {
	l.keys = append(l.keys, key)
	return l.Locker.Acquire(ctx, key, o)
}

func TestListCallsAWrapperInSortedOrder(t *testing.T) {
	locks := &keyLogger{Locker: memlock.New()}
	keys := numberedKeys("item:", 30)

	assert.NoError(t, lock.DoAll(t.Context(), locks, keys, withWait, succeed))
	assert.Equal(t, keys, locks.keys)
}

// A waitingWrapper gives each call a default wait, so it turns a try into a wait.
type waitingWrapper struct{ *distantLocker }

func (l waitingWrapper) Acquire(ctx context.Context, key string, o lock.Options) (lock.Lease, error) {
	if o.Wait == 0 {
		o.Wait = 10 * time.Second
	}
	return l.distantLocker.Acquire(ctx, key, o)
}

func TestListsDoNotDeadlockOnAWrapperWithADefaultWait(t *testing.T) {
	onDistantLocker(t, func(t *testing.T, distant *distantLocker) {
		random := rand.New(rand.NewPCG(1, 0))
		items := numberedKeys("item:", 15)

		var carts sync.WaitGroup
		for range 40 {
			var keys []string
			for _, i := range random.Perm(len(items))[:4] {
				keys = append(keys, items[i])
			}
			carts.Go(func() {
				assert.NoError(t, lock.DoAll(t.Context(), waitingWrapper{distant}, keys, lock.Options{Wait: 10 * time.Second}, succeed))
			})
			synctest.Wait()
		}
		carts.Wait()
	})
}

func TestListOnAWrapperStillReleasesConcurrently(t *testing.T) {
	onDistantLocker(t, func(t *testing.T, distant *distantLocker) {
		start := time.Now()
		assert.NoError(t, lock.DoAll(t.Context(), waitingWrapper{distant}, numberedKeys("", 10), withWait, succeed))
		assert.Equal(t, (10+1)*roundTrip, time.Since(start))
	})
}
