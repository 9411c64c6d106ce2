package redsynclock

import (
	"errors"
	"sync"
	"sync/atomic"

	"github.com/go-redsync/redsync/v4"

	"github.com/reqlock/reqlock/internal/base/lag"
	"github.com/reqlock/reqlock/internal/lockcore"
)

// A quorum is the servers of a Locker. [New] makes a quorum of one.
type quorum []*server

// blockedBy reports whether no majority is left without n of the servers.
func (q quorum) blockedBy(n int) bool { return len(q)-n <= len(q)/2 }

// err returns an error if the reachable servers are not a majority.
func (q quorum) err() error {
	var errs []error
	for _, srv := range q {
		if err := srv.health.Err(); err != nil {
			errs = append(errs, err)
		}
	}
	if q.blockedBy(len(errs)) {
		return errors.Join(errs...)
	}
	return nil
}

// blame takes the joined errors of a failed call. If the servers with an outage leave no majority,
// the result is an outage, even if the call to another server has ended with overload.
func (q quorum) blame(err error) error {
	if errors.Is(err, lag.ErrOverloaded) && q.blockedBy(countOutages(err)) {
		return errors.New(err.Error()) // the same text, but no longer an ErrOverloaded
	}
	return err
}

func countOutages(err error) (n int) {
	if joined, ok := err.(interface{ Unwrap() []error }); ok {
		for _, part := range joined.Unwrap() {
			n += countOutages(part)
		}
	} else if !errors.Is(err, lag.ErrOverloaded) && countVotes(err).taken == 0 {
		n = 1
	}
	return n
}

// callAll runs command on all servers concurrently. It fails unless a majority replies.
func (q quorum) callAll[T any](command func(*server) (T, error)) ([]T, error) {
	if len(q) == 1 {
		reply, err := command(q[0])
		return []T{reply}, err
	}

	var (
		wg      sync.WaitGroup
		mu      sync.Mutex
		replies []T
		errs    []error
	)
	for _, srv := range q {
		wg.Go(func() {
			reply, err := command(srv)
			mu.Lock()
			defer mu.Unlock()
			if err != nil {
				errs = append(errs, err)
			} else {
				replies = append(replies, reply)
			}
		})
	}
	wg.Wait()

	if q.blockedBy(len(errs)) {
		return nil, q.blame(errors.Join(errs...))
	}
	return replies, nil
}

// votes counts the servers on which a redsync operation did not succeed.
type votes struct{ taken, expired, failed int }

// countVotes counts the servers that an error of redsync reports as taken, expired or failed. It
// walks the error tree itself, because errors.As finds only the first match.
func countVotes(err error) (v votes) {
	switch err := err.(type) {
	case interface{ Unwrap() []error }:
		for _, part := range err.Unwrap() {
			p := countVotes(part)
			v.taken += p.taken
			v.expired += p.expired
			v.failed += p.failed
		}
	case *redsync.ErrTaken:
		v.taken = len(err.Nodes)
	case *redsync.ErrNodeTaken:
		v.taken = 1
	case *redsync.RedisError:
		v.failed = 1
	default:
		if errors.Is(err, redsync.ErrLockAlreadyExpired) {
			v.expired = 1
		}
	}
	return v
}

// A tally collects the replies to one attempt that show a split vote. redsync's error lacks them.
type tally struct {
	granted atomic.Bool // whether a server has granted the key

	mu     sync.Mutex
	rivals []string // the tokens that the refusals have named
}

func (t *tally) addRival(token string) {
	t.mu.Lock()
	defer t.mu.Unlock()
	t.rivals = append(t.rivals, token)
}

// findSplit returns the role of a refused attempt. A refusal that names no token rules a split out,
// because the key can be reserved for a waiting caller.
func (t *tally) findSplit(token string, refusals, servers int) lockcore.Split {
	t.mu.Lock()
	defer t.mu.Unlock()
	if !t.granted.Load() || len(t.rivals) != refusals {
		return lockcore.NoSplit
	}
	return lockcore.FindSplit(token, t.rivals, servers)
}
