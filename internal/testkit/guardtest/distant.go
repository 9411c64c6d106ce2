package guardtest

import (
	"context"
	"time"

	"github.com/reqlock/reqlock/middleware/lock"
	"github.com/reqlock/reqlock/middleware/records"
)

// RoundTrip is the time of each slow call of a [DistantLocker] or a [DistantStore].
const RoundTrip = time.Second

// A DistantLocker does not end its calls at a cancellation, like a Locker whose command is on its way.
type DistantLocker struct{ lock.Locker }

func (l DistantLocker) Acquire(ctx context.Context, key string, o lock.Options) (lock.Lease, error) {
	lease, err := l.Locker.Acquire(ctx, key, o)
	time.Sleep(RoundTrip)
	if err != nil {
		return nil, err
	}
	return distantLease{lease}, nil
}

func (l DistantLocker) Interrupt(ctx context.Context, key string) (bool, error) {
	time.Sleep(RoundTrip)
	return l.Locker.Interrupt(ctx, key)
}

type distantLease struct{ lock.Lease }

func (l distantLease) Release(ctx context.Context) error {
	time.Sleep(RoundTrip)
	return l.Lease.Release(ctx)
}

// A DistantStore is like a [DistantLocker] for the lookup of a record.
type DistantStore struct{ records.Store }

func (s DistantStore) Get(ctx context.Context, id records.ID) (*records.Record, error) {
	time.Sleep(RoundTrip)
	return s.Store.Get(ctx, id)
}
