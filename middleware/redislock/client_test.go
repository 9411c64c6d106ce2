package redislock_test

import (
	"context"
	"crypto/ecdsa"
	"crypto/elliptic"
	"crypto/rand"
	"crypto/tls"
	"crypto/x509"
	"encoding/json"
	"encoding/pem"
	"errors"
	"fmt"
	"math/big"
	"net"
	"os"
	"path/filepath"
	"reflect"
	"strings"
	"sync"
	"sync/atomic"
	"testing"
	"time"

	"github.com/redis/go-redis/v9"
	"github.com/redis/go-redis/v9/auth"
	"github.com/stretchr/testify/assert"
	"github.com/stretchr/testify/require"

	"github.com/reqlock/reqlock/internal/base"
	"github.com/reqlock/reqlock/internal/testkit/guardtest"
	"github.com/reqlock/reqlock/internal/testkit/redistest"
	"github.com/reqlock/reqlock/middleware/lock"
	"github.com/reqlock/reqlock/middleware/redislock"
)

func TestClientHooksSeeEachCommandOnce(t *testing.T) {
	t.Parallel()
	client := dialPool(t, redistest.Start(t).Addr(), 2)
	var commands, roundTrips, late atomic.Int64
	client.AddHook(roundTripHook(func(cmds []redis.Cmder) error {
		commands.Add(int64(len(cmds)))
		roundTrips.Add(1)
		return nil
	}))
	l := open(t, client)
	client.AddHook(beforeCommand(func(redis.Cmder) { late.Add(1) }))

	release(t, acquire(t, l, "key", lock.Options{}))
	require.EqualValues(t, 2, commands.Swap(0), "locks")

	write(t, l.Records(), record, "data")
	_, err := l.Records().Get(t.Context(), record)
	require.NoError(t, err)
	require.EqualValues(t, 2, commands.Swap(0), "records")

	r := reservationOf(1, manyTokens)
	reserve(t, l.Reservations(), "subject", r)
	require.NoError(t, l.Reservations().Settle(t.Context(), "subject", r.ID, 1))
	require.EqualValues(t, 2, commands.Swap(0), "reservations")

	acquireMany(t, l, 200)
	require.EqualValues(t, 2*200, commands.Load(), "batches")
	require.Less(t, roundTrips.Load(), commands.Load())
	require.Zero(t, late.Load(), "a hook that is added after New must not be used")

	require.NoError(t, client.Ping(t.Context()).Err(), "the application must still be able to use its client")
	require.NotZero(t, late.Load())
}

// A hook can log the arguments with a library that follows pointers, also in private fields.
func TestArgumentsLeadAHookToNoClientAndNoPassword(t *testing.T) {
	onEachTopology(t, func(t *testing.T, q fakes) {
		const password = "the password"
		var dumps sync.Map
		l := q.openWith(func(f *fake) *redis.Client {
			f.store.Servers[0].RequireAuth(password)
			o := f.options()
			o.Password = password

			client := newClient(t, o)
			client.AddHook(beforeCommand(func(cmd redis.Cmder) {
				dumps.Store(dump(reflect.ValueOf(cmd.Args()), make(map[uintptr]bool)), nil)
			}))
			return client
		})
		release(t, acquire(t, l, "key", lock.Options{}))

		var all string
		for text := range dumps.Range {
			all += text.(string)
		}
		require.Contains(t, all, lockKey("key"))
		assert.False(t, strings.Contains(all, password), "an argument leads to the password")
		assert.False(t, strings.Contains(all, "*redis."), "an argument leads to a client")
	})
}

// dump returns the strings and the pointer types that v leads to.
func dump(v reflect.Value, seen map[uintptr]bool) (text string) {
	switch v.Kind() {
	case reflect.String:
		return v.String() + " "
	case reflect.Interface:
		return dump(v.Elem(), seen)
	case reflect.Pointer:
		if !seen[v.Pointer()] {
			seen[v.Pointer()] = true
			return v.Type().String() + " " + dump(v.Elem(), seen)
		}
	case reflect.Struct:
		for i := range v.NumField() {
			text += dump(v.Field(i), seen)
		}
	case reflect.Slice, reflect.Array:
		for i := range v.Len() {
			text += dump(v.Index(i), seen)
		}
	}
	return text
}

// A hook that renames keys can first convert all arguments.
func TestHookCanConvertTheArguments(t *testing.T) {
	dereference := func(arg any) any { return reflect.Indirect(reflect.ValueOf(arg)).Interface() }
	encodeStructs := func(arg any) any {
		if reflect.TypeOf(dereference(arg)).Kind() != reflect.Struct {
			return arg
		}
		encoded, _ := json.Marshal(arg)
		return encoded
	}

	for name, convert := range map[string]func(any) any{"dereference": dereference, "JSON": encodeStructs} {
		runInBubble(t, name, func(t *testing.T, f *fake) {
			client := f.client()
			client.AddHook(beforeCommand(func(cmd redis.Cmder) {
				for i, arg := range cmd.Args() {
					cmd.Args()[i] = convert(arg)
				}
			}))
			release(t, acquire(t, f.openWith(client), "key", lock.Options{}))
		})
	}
}

// If a hook panics or returns an error, acquires, releases and renewals fail as in an
// outage. Afterwards all keys can be acquired again. A hook that fails immediately must
// not cause a busy loop.
func TestFailingHookCountsAsAnOutage(t *testing.T) {
	for name, fail := range map[string]func() error{
		"panic": func() error { panic("hook") },
		"error": func() error { return errors.New("hook") },
	} {
		runInBubble(t, name, func(t *testing.T, f *fake) {
			client := f.pool(2)
			var armed atomic.Bool
			var failures atomic.Int64
			client.AddHook(roundTripHook(func([]redis.Cmder) error {
				if !armed.Load() {
					return nil
				}
				failures.Add(1)
				return fail()
			}))
			l := f.openWith(client)
			held := acquire(t, l, "held", lock.Options{TTL: time.Second})
			released := acquire(t, l, "released", lock.Options{TTL: longTTL})

			armed.Store(true)
			for _, wait := range []time.Duration{0, time.Second} {
				require.ErrorContains(t, requireAcquireFails(t, l, "key", lock.Options{Wait: wait}), "hook")
			}
			require.Less(t, failures.Load(), int64(400))

			each(t, 20, func(i int) {
				_, err := l.Acquire(t.Context(), fmt.Sprint("key", i), lock.Options{Wait: time.Second})
				assert.ErrorIs(t, err, lock.ErrUnavailable)
			})

			require.ErrorIs(t, released.Release(t.Context()), lock.ErrUnavailable)
			require.Equal(t, lock.ErrExpired, awaitEnd(t, held), "no reply reported that the lock was missing")

			armed.Store(false)
			for _, key := range []string{"key", "released", "held"} {
				requireRecovered(t, l, key)
			}
		})
	}
}

// certificate creates a self-signed certificate for 127.0.0.1. It returns the paths of the
// certificate and key files, and a configuration that trusts the certificate.
func certificate(t *testing.T) (cert, key string, trust *tls.Config) {
	t.Helper()
	private, err := ecdsa.GenerateKey(elliptic.P256(), rand.Reader)
	require.NoError(t, err)

	template := &x509.Certificate{
		SerialNumber: big.NewInt(1),
		NotBefore:    time.Now().Add(-time.Hour), NotAfter: time.Now().Add(time.Hour),
		IPAddresses: []net.IP{net.IPv4(127, 0, 0, 1)},
		IsCA:        true, BasicConstraintsValid: true,
	}
	der, err := x509.CreateCertificate(rand.Reader, template, template, &private.PublicKey, private)
	require.NoError(t, err)
	keyDER, err := x509.MarshalPKCS8PrivateKey(private)
	require.NoError(t, err)

	dir := t.TempDir()
	cert, key = filepath.Join(dir, "cert.pem"), filepath.Join(dir, "key.pem")
	certPEM := pem.EncodeToMemory(&pem.Block{Type: "CERTIFICATE", Bytes: der})
	require.NoError(t, os.WriteFile(cert, certPEM, 0o600))
	require.NoError(t, os.WriteFile(key, pem.EncodeToMemory(&pem.Block{Type: "PRIVATE KEY", Bytes: keyDER}), 0o600))

	roots := x509.NewCertPool()
	require.True(t, roots.AppendCertsFromPEM(certPEM))
	return cert, key, &tls.Config{RootCAs: roots}
}

// freePort returns an unused TCP port.
func freePort(t *testing.T) int {
	t.Helper()
	listener, err := net.Listen("tcp", "127.0.0.1:0")
	require.NoError(t, err)
	defer listener.Close()
	return listener.Addr().(*net.TCPAddr).Port
}

func TestLockerUsesTheClientsTLSCredentialsAndOnConnect(t *testing.T) {
	t.Parallel()
	cert, key, trust := certificate(t)
	port := freePort(t)
	addr := fmt.Sprint("127.0.0.1:", port)
	secured := []string{
		fmt.Sprint("tls-port ", port), "tls-cert-file " + cert, "tls-key-file " + key, "tls-ca-cert-file " + cert,
		"tls-auth-clients no", "tls-cluster yes", "user app on >secret ~* &* +@all",
	}

	for _, tc := range []struct {
		name   string
		config []string
		client func(*redis.Options) redis.UniversalClient
	}{
		{"a single server", nil, func(o *redis.Options) redis.UniversalClient {
			o.Addr = addr
			return redis.NewClient(o)
		}},
		{"a cluster", []string{"cluster-enabled yes", "cluster-announce-ip 127.0.0.1"}, func(o *redis.Options) redis.UniversalClient {
			return redis.NewClusterClient(&redis.ClusterOptions{
				Addrs: []string{addr}, TLSConfig: o.TLSConfig, Username: o.Username, Password: o.Password, OnConnect: o.OnConnect,
			})
		}},
	} {
		t.Run(tc.name, func(t *testing.T) {
			server := redistest.Start(t, append(tc.config, secured...)...)
			if tc.config != nil {
				require.NoError(t, server.Client().ClusterAddSlotsRange(t.Context(), 0, 16383).Err())
				require.Eventually(t, func() bool {
					return strings.Contains(server.Client().ClusterInfo(t.Context()).Val(), "cluster_state:ok")
				}, patience, time.Millisecond)
			}

			var connected atomic.Int64
			client := tc.client(&redis.Options{
				TLSConfig: trust, Username: "app", Password: "secret",
				OnConnect: func(ctx context.Context, conn *redis.Conn) error {
					connected.Add(1)
					return conn.Ping(ctx).Err()
				},
			})
			defer client.Close()
			l, peer := open(t, client), open(t, client)

			lease := acquire(t, l, "key", lock.Options{})
			waiter := acquireLater(t.Context(), peer, lock.Options{Wait: patience})
			awaitKeyQueued(t, server, "key", 1)
			release(t, lease)
			release(t, requireGranted(t, waiter, patience))

			require.Positive(t, connected.Load())
			list, err := server.Client().ClientList(t.Context()).Result()
			require.NoError(t, err)
			require.Contains(t, list, "user=app")
		})
	}
}

// The Limiter for the application's own traffic must not limit renewals.
func TestClientLimiterDoesNotApplyToTheLocker(t *testing.T) {
	t.Parallel()
	server := redistest.Start(t)
	client := newClient(t, &redis.Options{Addr: server.Addr(), Limiter: rejectingLimiter{}})
	l := open(t, client)
	release(t, acquire(t, l, "key", lock.Options{}))
}

type rejectingLimiter struct{}

func (rejectingLimiter) Allow() error       { return errors.New("no more") }
func (rejectingLimiter) ReportResult(error) {}

// A credentialsProvider calls onSubscribe for each subscription, and counts the open ones.
type credentialsProvider struct {
	onSubscribe   func()
	subscriptions *atomic.Int32
}

func (p credentialsProvider) Subscribe(auth.CredentialsListener) (auth.Credentials, auth.UnsubscribeFunc, error) {
	p.subscriptions.Add(1)
	p.onSubscribe()
	return auth.NewBasicCredentials("", ""), sync.OnceValue(func() error {
		p.subscriptions.Add(-1)
		return nil
	}), nil
}

// The callbacks ignore their context.
func TestHangingCallbackBlocksNeitherCallsNorClose(t *testing.T) {
	for _, callback := range []string{"Dialer", "CredentialsProvider", "StreamingCredentialsProvider"} {
		runInBubble(t, callback, func(t *testing.T, f *fake) {
			var resumeAt atomic.Int64
			hang := func() { time.Sleep(time.Until(time.Unix(0, resumeAt.Load()))) }
			startHanging := func() {
				resumeAt.Store(time.Now().Add(patience).UnixNano())
				f.link.Cut()
			}

			var subscriptions atomic.Int32
			o := f.options()
			switch callback {
			case "Dialer":
				o.Dialer = func(_ context.Context, network, addr string) (net.Conn, error) {
					hang()
					return f.link.Dial(context.Background(), network, addr)
				}
			case "CredentialsProvider":
				o.CredentialsProvider = func() (string, string) { hang(); return "", "" }
			case "StreamingCredentialsProvider":
				o.StreamingCredentialsProvider = credentialsProvider{hang, &subscriptions}
			}

			l := f.openWith(newClient(t, o))
			first, second := acquire(t, l, "first", lock.Options{TTL: longTTL}), acquire(t, l, "second", lock.Options{TTL: longTTL})

			startHanging()
			for _, wait := range []time.Duration{0, 100 * time.Millisecond, time.Minute} {
				requireAcquireFails(t, l, "key", lock.Options{Wait: wait})
			}

			start := time.Now()
			err := first.Release(t.Context())
			requireUnavailable(t, err, time.Since(start))
			hang()
			f.requireUnlocked("first")

			startHanging()
			_ = second.Release(t.Context()) // needs a new connection
			start = time.Now()
			require.NoError(t, l.Close())
			require.Less(t, time.Since(start), 2*time.Second)
			hang()
			settle()
			require.Zero(t, subscriptions.Load())
		})
	}
}

func TestCredentialsProviderSlowerThanTheTimeout(t *testing.T) {
	inBubble(t, func(t *testing.T, f *fake) {
		f.store.Servers[0].RequireUserAuth("app", "secret")
		o := f.options()
		o.CredentialsProviderContext = func(ctx context.Context) (string, string, error) {
			base.Sleep(ctx, 700*time.Millisecond)
			return "app", "secret", ctx.Err()
		}
		l := f.openWith(newClient(t, o))
		eventually(t, func() bool { return tryFree(t, l) })
		acquireMany(t, l, 8) // needs more connections
	})
}

func TestIdleLockerBacksOffAfterAWrongPassword(t *testing.T) {
	inBubble(t, func(t *testing.T, f *fake) {
		f.store.Servers[0].RequireUserAuth("app", "secret")
		var dials atomic.Int32
		o := f.options()
		o.CredentialsProvider = func() (string, string) {
			dials.Add(1)
			return "app", "wrong"
		}
		l := f.openWith(newClient(t, o))

		each(t, 20, func(i int) {
			_, err := l.Acquire(t.Context(), fmt.Sprint(i), lock.Options{})
			assert.ErrorContains(t, err, "WRONGPASS")
		})

		dials.Store(0)
		time.Sleep(time.Second)
		require.Less(t, dials.Load(), int32(10))
	})
}

func TestFailedLoginIsNotBlamedOnSubscribe(t *testing.T) {
	for password, cause := range map[string]string{"wrong": "WRONGPASS", "": "NOAUTH"} {
		t.Run(cause, func(t *testing.T) {
			inBubble(t, func(t *testing.T, f *fake) {
				f.store.Servers[0].RequireAuth("secret")
				o := f.options()
				o.Password = password
				var seen guardtest.Events
				l := f.openWith(newClient(t, o), redislock.WithObserver(seen.Observe))

				_, err := l.Acquire(t.Context(), "key", lock.Options{Wait: time.Second, Work: "work"})
				require.ErrorContains(t, err, cause)

				time.Sleep(time.Minute)
				assert.Empty(t, guardtest.Of[lock.Degraded](&seen))
			})
		})
	}
}

func TestUnreadableHooksAreReported(t *testing.T) {
	t.Parallel()
	var clients []redis.UniversalClient
	for _, server := range redistest.StartMasters(t, 3) {
		clients = append(clients, dial(t, server.Addr()))
	}

	for _, construct := range []func(redislock.Option) (*redislock.Locker, error){
		func(o redislock.Option) (*redislock.Locker, error) { return redislock.New(clients[0], o) },
		func(o redislock.Option) (*redislock.Locker, error) { return redislock.NewQuorum(clients, o) },
	} {
		var events guardtest.Events
		restore := sync.OnceFunc(redistest.HideHooks(clients[0].(*redis.Client)))
		l, err := construct(redislock.WithObserver(func(ctx context.Context, e lock.Event) {
			restore() // go-redis itself needs the hooks in the rest of the constructor
			events.Observe(ctx, e)
		}))
		require.NoError(t, err)
		require.NoError(t, l.Close())

		warnings := guardtest.Of[lock.Degraded](&events)
		require.Len(t, warnings, 1)
		require.ErrorContains(t, warnings[0].Err, "redislock: the hooks of go-redis")
	}
}
