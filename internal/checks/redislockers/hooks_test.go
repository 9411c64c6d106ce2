package redislockers_test

import (
	"context"
	"fmt"
	"net/http"
	"net/http/httptest"
	"strings"
	"sync/atomic"
	"testing"
	"time"

	"github.com/redis/go-redis/v9"
	"github.com/stretchr/testify/assert"
	"github.com/stretchr/testify/require"

	"github.com/reqlock/reqlock/httplock"
	"github.com/reqlock/reqlock/internal/testkit/bubble"
	"github.com/reqlock/reqlock/internal/testkit/guardtest"
	"github.com/reqlock/reqlock/internal/testkit/redistest"
	"github.com/reqlock/reqlock/keyfuncs"
	"github.com/reqlock/reqlock/middleware/lock"
	"github.com/reqlock/reqlock/middleware/preset"
	"github.com/reqlock/reqlock/middleware/redislock"
	"github.com/reqlock/reqlock/middleware/redsynclock"
)

// keysIn returns the part of a command's arguments that has its keys.
func keysIn(args []any) []any {
	switch args[0] {
	case "eval", "evalsha":
		return args[3 : 3+args[2].(int)]
	case "get", "set", "del", "pttl":
		return args[1:2]
	default:
		return nil
	}
}

func replaceKeys(replace func(key any) any) argsFunc {
	return func(_ context.Context, args []any) {
		keys := keysIn(args)
		for i, key := range keys {
			keys[i] = replace(key)
		}
	}
}

func text(key any) string {
	if pointer, ok := key.(*string); ok {
		return *pointer
	}
	return key.(string)
}

var (
	prefixAll = replaceKeys(func(key any) any { return "shop:" + text(key) })

	// prefixStrings is the usual hook. It skips the locks of redislock, whose keys are pointers.
	prefixStrings = replaceKeys(func(key any) any {
		if name, ok := key.(string); ok {
			return "shop:" + name
		}
		return key
	})
)

func redact(_ context.Context, args []any) {
	for i := range args[1:] {
		args[1+i] = "?"
	}
}

// logInBackground lets the race detector find a write to an argument that no hook has changed.
func logInBackground(_ context.Context, args []any) {
	go func() { _ = fmt.Sprint(args[1:]...) }()
}

// prefixWarnings counts the warnings about renamed keys that have the remedy.
func (p *pod) prefixWarnings() (n int) {
	for _, warning := range guardtest.Of[lock.Degraded](&p.events) {
		message := warning.Err.Error()
		if strings.Contains(message, "renames keys") && strings.Contains(message, "WithPrefix") {
			n++
		}
	}
	return n
}

func TestRepeatedCommandKeepsItsKey(t *testing.T) {
	for name, tt := range map[string]struct {
		hook     hook
		warnings int
	}{
		"prefix":                {hook{before: prefixAll}, 1},
		"prefix as bytes":       {hook{before: replaceKeys(func(key any) any { return []byte("shop:" + text(key)) })}, 1},
		"conversion to bytes":   {hook{before: replaceKeys(func(key any) any { return []byte(text(key)) })}, 0},
		"redaction afterwards":  {hook{after: redact}, 0},
		"formatting afterwards": {hook{after: replaceKeys(func(key any) any { return fmt.Sprintf("%s", key) })}, 0},
		"log in the background": {hook{after: logInBackground}, 0},
	} {
		t.Run(name, func(t *testing.T) {
			forEachKind(t, func(t *testing.T, kind string) {
				store := bubble.NewStore(t, bubble.Single)
				startPod(t, kind, tt.hook.addTo(store.NewLink().Client())).hold(t, "order:7")
				link := store.NewLink()
				rival := startPod(t, kind, tt.hook.addTo(link.Client()))
				require.ErrorIs(t, rival.try(t.Context(), "order:7"), lock.ErrBusy)

				require.NoError(t, link.Client().ScriptFlush(t.Context()).Err())
				assert.ErrorIs(t, rival.try(t.Context(), "order:7"), lock.ErrBusy, "after SCRIPT FLUSH")

				time.Sleep(time.Second)
				link.Cut()
				assert.ErrorIs(t, rival.try(t.Context(), "order:7"), lock.ErrBusy, "on a closed connection")
				assert.Equal(t, tt.warnings, rival.prefixWarnings())
			})
		})
	}
}

type tenantKey struct{}

func TestHookThatMissesKeysCausesOneWarning(t *testing.T) {
	fromContext := func(ctx context.Context, args []any) {
		if tenant, ok := ctx.Value(tenantKey{}).(string); ok {
			replaceKeys(func(key any) any { return tenant + text(key) })(ctx, args)
		}
	}
	skipScripts := func(ctx context.Context, args []any) {
		if args[0] != "eval" && args[0] != "evalsha" {
			prefixAll(ctx, args)
		}
	}
	withFmt := replaceKeys(func(key any) any { return fmt.Sprintf("shop:%v", key) })
	withStringVerb := replaceKeys(func(key any) any { return fmt.Sprintf("shop:%s", key) })
	throughPointer := replaceKeys(func(key any) any {
		if pointer, ok := key.(*string); ok {
			*pointer = "shop:" + *pointer
		}
		return key
	})

	for name, tt := range map[string]struct {
		kind     string
		topology bubble.Topology
		rename   argsFunc
	}{
		"prefix from the context":  {"redsynclock", bubble.Single, fromContext},
		"no prefix in scripts":     {"redsynclock", bubble.Single, skipScripts},
		"hook of a Cluster client": {"redsynclock", bubble.Shards, skipScripts},
		"key formatted with %v":    {"redislock", bubble.Single, withFmt},
		"key formatted with %s":    {"redislock", bubble.Single, withStringVerb},
		"write through a pointer":  {"redislock", bubble.Single, throughPointer},
	} {
		t.Run(name, func(t *testing.T) {
			bubble.Test(t, func(t *testing.T) {
				client := bubble.NewStore(t, tt.topology).NewLink().Client()
				p := startPod(t, tt.kind, hook{before: tt.rename}.addTo(client))
				ctx := context.WithValue(t.Context(), tenantKey{}, "acme:")

				for _, key := range []string{"order:7", "order:8"} {
					_ = p.try(ctx, key) // Some of these hooks make every key busy.
				}
				assert.Equal(t, 1, p.prefixWarnings())
			})
		})
	}
}

// A shop counts the charges of all its pods.
type shop struct{ charges atomic.Int32 }

// pay returns the body of the response, which has the number of the charge.
func (s *shop) pay(t *testing.T, locks lock.Locker, order string) string {
	guard, err := preset.Payments(locks, preset.PaymentsConfig{User: keyfuncs.Header("User"), Resource: keyfuncs.Path})
	require.NoError(t, err)
	charge := http.HandlerFunc(func(w http.ResponseWriter, _ *http.Request) { fmt.Fprint(w, "charge ", s.charges.Add(1)) })

	r := httptest.NewRequest(http.MethodPost, "/orders/"+order, nil)
	r.Header.Set("User", "ann")
	r.Header.Set("Idempotency-Key", "pay-"+order)
	w := httptest.NewRecorder()
	httplock.Wrap(guard)(charge).ServeHTTP(w, r)
	return w.Body.String()
}

func startPodWithPrefixHook(t *testing.T, kind string, server *redistest.Server) *pod {
	client := redis.NewClient(&redis.Options{Addr: server.Addr()})
	t.Cleanup(func() { _ = client.Close() })
	return startPod(t, kind, hook{before: prefixStrings}.addTo(client))
}

func TestPaymentIsReplayedAfterRedisHasLostItsScripts(t *testing.T) {
	for _, kind := range kinds {
		t.Run(kind, func(t *testing.T) {
			var s shop
			server := redistest.Start(t)
			p := startPodWithPrefixHook(t, kind, server)
			require.Equal(t, "charge 1", s.pay(t, p.locks, "1"))

			require.NoError(t, server.Client().ScriptFlush(t.Context()).Err())
			assert.Equal(t, "charge 2", s.pay(t, p.locks, "2"))
			assert.Equal(t, "charge 2", s.pay(t, p.locks, "2"))
			assert.Empty(t, server.Keys("shop:shop:*"))
			assert.Equal(t, 1, p.prefixWarnings(), "for the locks and the records together")
		})
	}
}

// The next two tests follow the advice in docs/operation/troubleshooting.md.

func TestOptionsOfRedsynclockKeepTheLocksAndRecordsOfAHook(t *testing.T) {
	var s shop
	server := redistest.Start(t)
	hooked := startPodWithPrefixHook(t, "redsynclock", server)
	require.Equal(t, "charge 1", s.pay(t, hooked.locks, "1"))
	hooked.hold(t, "order:7")

	locks, err := redsynclock.New(server.Client(), redsynclock.WithPrefix("shop:reqlock:mutex:"), redsynclock.WithStorePrefix("shop:reqlock:"))
	require.NoError(t, err)
	defer locks.Close()

	assert.Equal(t, "charge 1", s.pay(t, locks, "1"))
	_, err = locks.Acquire(t.Context(), "order:7", lock.Options{})
	assert.ErrorIs(t, err, lock.ErrBusy)
}

func TestPrefixOfRedislockKeepsOnlyTheRecordsOfAHook(t *testing.T) {
	var s shop
	server := redistest.Start(t)
	hooked := startPodWithPrefixHook(t, "redislock", server)
	require.Equal(t, "charge 1", s.pay(t, hooked.locks, "1"))
	hooked.hold(t, "order:7")

	locks, err := redislock.New(server.Client(), redislock.WithPrefix("shop:reqlock:"))
	require.NoError(t, err)
	defer locks.Close()

	assert.Equal(t, "charge 1", s.pay(t, locks, "1"))
	assert.Equal(t, []string{"reqlock:{order:7}:lock"}, server.Keys("*:lock"), "the hook has skipped the lock")
}
