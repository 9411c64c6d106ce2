package extremes_test

// These functions pass the values of a row to the constructors of features and presets.

import (
	"net/http"
	"testing"
	"time"

	"github.com/redis/go-redis/v9"
	"github.com/stretchr/testify/assert"

	"github.com/reqlock/reqlock/internal/testkit"
	"github.com/reqlock/reqlock/middleware"
	"github.com/reqlock/reqlock/middleware/join"
	"github.com/reqlock/reqlock/middleware/lock"
	"github.com/reqlock/reqlock/middleware/pglock"
	"github.com/reqlock/reqlock/middleware/preset"
	"github.com/reqlock/reqlock/middleware/quota"
	"github.com/reqlock/reqlock/middleware/records"
	"github.com/reqlock/reqlock/middleware/redislock"
	"github.com/reqlock/reqlock/middleware/redsynclock"
	"github.com/reqlock/reqlock/middleware/replay"
	"github.com/reqlock/reqlock/middleware/resume"
	"github.com/reqlock/reqlock/middleware/zklock"
)

func recording(keep time.Duration, opts ...replay.Option) guardFunc {
	return withFeature(func(l lock.Locker) middleware.Option {
		return middleware.WithReplay(must(replay.For(l, keep, opts...)))
	})
}

func recordingWithNew(keep time.Duration) guardFunc {
	return withFeature(func(l lock.Locker) middleware.Option {
		return middleware.WithReplay(replay.New(l.(*redislock.Locker), keep))
	})
}

func recordingWithStore(keep time.Duration) guardFunc {
	return withFeature(func(l lock.Locker) middleware.Option {
		return middleware.WithReplay(replay.NewWithStore(l.(*redislock.Locker).Records(), keep))
	})
}

func logging(opts ...resume.Option) guardFunc {
	return withFeature(func(l lock.Locker) middleware.Option {
		return middleware.WithResume(must(resume.For(l, opts...)), user)
	})
}

func joining(opts ...join.Option) guardFunc {
	return withFeature(func(l lock.Locker) middleware.Option { return middleware.WithJoin(must(join.For(l, opts...))) })
}

func chat(keep time.Duration) guardFunc {
	return func(l lock.Locker, opts ...middleware.Option) (*middleware.Guard, error) {
		return preset.Chat(l, preset.ChatConfig{User: user, Session: user, Keep: keep}, opts...)
	}
}

func doubleClick(window time.Duration) guardFunc {
	return func(l lock.Locker, opts ...middleware.Option) (*middleware.Guard, error) {
		return preset.DoubleClick(l, preset.DoubleClickConfig{User: user, Resource: user, Window: window}, opts...)
	}
}

func payments(keep time.Duration) guardFunc {
	return func(l lock.Locker, opts ...middleware.Option) (*middleware.Guard, error) {
		return preset.Payments(l, preset.PaymentsConfig{User: user, Resource: user, Keep: keep}, opts...)
	}
}

func webhook(keep time.Duration) guardFunc {
	accept := func(*http.Request, []byte) error { return nil }
	return func(l lock.Locker, opts ...middleware.Option) (*middleware.Guard, error) {
		return preset.Webhook(l, preset.WebhookConfig{Source: "shop", EventID: user, Verify: accept, Keep: keep}, opts...)
	}
}

func redislockWith(opt redislock.Option) func(servers) closingLocker {
	return func(s servers) closingLocker { return must(redislock.New(s.redis, opt)) }
}

func redsynclockWith(opt redsynclock.Option) func(servers) closingLocker {
	return func(s servers) closingLocker { return must(redsynclock.New(s.redis, opt)) }
}

func patientRedislock(client *redis.Client) closingLocker {
	return must(redislock.New(client, redislock.WithTimeout(testkit.LongTimeout)))
}

func patientRedsynclock(client *redis.Client) closingLocker {
	return must(redsynclock.New(client, redsynclock.WithTimeout(testkit.LongTimeout)))
}

func pglockWith(opt pglock.Option) func(servers) closingLocker {
	return func(s servers) closingLocker { return must(pglock.New(s.postgres, opt)) }
}

func zklockWith(opts ...zklock.Option) func(servers) closingLocker {
	return func(s servers) closingLocker { return must(zklock.New(s.zookeeper, opts...)) }
}

func redisStore(_ *testing.T, s service) records.Store {
	return s.pods[0].(*redislock.Locker).Records()
}

func postgresStore(opts ...pglock.Option) func(*testing.T, service) records.Store {
	return func(t *testing.T, s service) records.Store {
		store := must(pglock.NewStore(s.postgres, opts...))
		t.Cleanup(func() { assert.NoError(t, store.Close()) })
		return store
	}
}

// reserve returns the error of another job in the account of j.
func (j job) reserve(limit quota.Limit, e quota.Estimate) error {
	_, err := j.budget.ReserveJob(j.ctx, quota.Job{Limits: map[quota.Account][]quota.Limit{j.account: {limit}}, Estimate: e})
	return err
}
