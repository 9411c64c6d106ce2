package guardtest

import (
	"crypto/rand"
	"slices"
	"sync"
	"sync/atomic"
	"testing"
	"time"

	"github.com/stretchr/testify/assert"

	"github.com/reqlock/reqlock/middleware/lock"
)

// A Sequence describes one user's overlapping requests for one key.
type Sequence struct {
	Requests int
	Gap      time.Duration // the time between two arrivals
	Hold     time.Duration // the time for which each request holds the key
}

// CountReordered runs s 81 times, which covers all ways to spread up to four requests over three
// pods. It returns the number of runs that were out of order. It can run in a bubble.
func (s Sequence) CountReordered(t testing.TB, pods [3]lock.Locker) int {
	var reordered atomic.Int64
	var runs sync.WaitGroup
	for spread := range 81 {
		runs.Go(func() {
			if !slices.IsSorted(s.run(t, pods, spread)) {
				reordered.Add(1)
			}
		})
		time.Sleep(37 * time.Millisecond) // so that the runs are not in step
	}

	runs.Wait()
	return int(reordered.Load())
}

// run returns the numbers of the requests in the order of their grants. Each ternary digit of
// spread selects the pod of one request.
func (s Sequence) run(t testing.TB, pods [3]lock.Locker, spread int) (order []int) {
	key := rand.Text()
	var mu sync.Mutex
	var requests sync.WaitGroup
	for i := range s.Requests {
		pod := pods[spread%3]
		spread /= 3

		requests.Go(func() {
			lease, err := pod.Acquire(t.Context(), key, lock.Options{Wait: time.Minute})
			if !assert.NoError(t, err) {
				return
			}
			mu.Lock()
			order = append(order, i)
			mu.Unlock()

			time.Sleep(s.Hold)
			assert.NoError(t, lease.Release(t.Context()))
		})
		time.Sleep(s.Gap)
	}
	requests.Wait()
	return order
}

// A Burst describes the parallel requests of one page. They have one key, and reach three pods in turn.
type Burst struct {
	Requests int
	Hold     time.Duration // the time for which each request holds the key
	Wait     time.Duration // the time after which a waiting request is rejected
}

// CountRejected runs b n times, and returns the number of runs with a rejected request. It can run in a bubble.
func (b Burst) CountRejected(t testing.TB, pods [3]lock.Locker, n int) int {
	var rejected atomic.Int64
	var runs sync.WaitGroup
	for range n {
		runs.Go(func() {
			if b.run(t, pods) < b.Requests {
				rejected.Add(1)
			}
		})
		time.Sleep(137 * time.Millisecond) // so that the runs are not in step
	}

	runs.Wait()
	return int(rejected.Load())
}

// run returns the number of requests that were served.
func (b Burst) run(t testing.TB, pods [3]lock.Locker) int {
	key := rand.Text()
	var served atomic.Int64
	var requests sync.WaitGroup
	for i := range b.Requests {
		requests.Go(func() {
			lease, err := pods[i%3].Acquire(t.Context(), key, lock.Options{Wait: b.Wait})
			if err != nil {
				assert.ErrorIs(t, err, lock.ErrBusy)
				return
			}
			served.Add(1)

			time.Sleep(b.Hold)
			assert.NoError(t, lease.Release(t.Context()))
		})
		time.Sleep(time.Millisecond) // on a fake clock, all requests would otherwise have the same ticket
	}

	requests.Wait()
	return int(served.Load())
}
