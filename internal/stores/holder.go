package stores

import (
	"context"
	"errors"

	"golang.org/x/sync/singleflight"

	"github.com/reqlock/reqlock/internal/lockcore/listing"
	"github.com/reqlock/reqlock/middleware/lock"
)

// A HolderFunc reads the state of one lock. The Fence of the result must not be above the fence
// of the holder's lease. It is 0 if the Locker does not store it.
type HolderFunc func(ctx context.Context, key string) (listing.Holder, error)

type holderReader struct {
	read  HolderFunc
	calls singleflight.Group
}

// ProvideHolder sets the function behind [Holder]. Call it after [Provide].
func ProvideHolder(p *Provider, read HolderFunc) { p.source().holders.read = read }

// Holder returns the state of key in l, or [errors.ErrUnsupported] for an application's own
// Locker. Concurrent calls for a key share one read, which uses the first caller's context.
func Holder(ctx context.Context, l lock.Locker, key string) (listing.Holder, error) {
	p, ok := l.(provider)
	if !ok || p.source().holders.read == nil {
		return listing.Holder{}, errors.ErrUnsupported
	}
	holders := &p.source().holders
	h, err, _ := holders.calls.Do(key, func() (any, error) { return holders.read(ctx, key) })
	return h.(listing.Holder), err
}

// A ClaimedError adds the fence of the claim to middleware.ErrInProgress.
type ClaimedError struct {
	Err   error
	Fence uint64
}

func (e *ClaimedError) Error() string { return e.Err.Error() }
func (e *ClaimedError) Unwrap() error { return e.Err }
