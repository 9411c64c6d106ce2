package redsynclock

import (
	"cmp"
	"errors"
	"fmt"
	"strings"

	"github.com/redis/go-redis/v9"

	"github.com/reqlock/reqlock/internal/stores"
	"github.com/reqlock/reqlock/middleware/redislock"
)

type storeProvider = stores.Provider

// WithStorePrefix sets the start of the Redis keys of records, streams and budgets, which
// constructors such as replay.For store through this Locker. The default is "reqlock:". With
// [WithPrefix] there is no default, because services that separate their locks must not share
// their records by accident. The prefix must not be empty or contain a brace.
func WithStorePrefix(prefix string) Option {
	return func(c *config) error {
		if prefix == "" || strings.ContainsAny(prefix, "{}") {
			return fmt.Errorf("redsynclock: WithStorePrefix(%q): the prefix must not be empty or contain a brace", prefix)
		}
		c.storePrefix = prefix
		return nil
	}
}

// openStores creates a redislock Locker that takes no locks. Its keys are those of programs that
// pass such a Locker to replay.New or quota.New themselves.
func (c config) openStores(clients []redis.UniversalClient) (stores.Set, error) {
	if c.prefix != defaultPrefix && c.storePrefix == "" {
		return stores.Set{}, errors.New(`redsynclock: WithPrefix also needs WithStorePrefix; pass "reqlock:" to keep data that has the default prefix`)
	}
	opts := []redislock.Option{
		redislock.WithPrefix(cmp.Or(c.storePrefix, "reqlock:")), redislock.WithObserver(c.observer), redislock.WithRestartGrace(0),
	}
	if c.timeout != defaultTimeout {
		opts = append(opts, redislock.WithTimeout(c.timeout))
	}
	var owner *redislock.Locker
	var err error
	if len(clients) == 1 {
		owner, err = redislock.New(clients[0], opts...)
	} else {
		owner, err = redislock.NewQuorum(clients, opts...)
	}
	if err != nil {
		return stores.Set{}, fmt.Errorf("redsynclock: create the stores: %w", err)
	}
	set, err := stores.Open(owner)
	set.Closer = owner
	return set, err
}
