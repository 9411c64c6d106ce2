package redislock_test

import (
	"context"
	"crypto/rand"
	"crypto/tls"
	"fmt"
	"io"
	"net"
	"net/http"
	"net/http/httptest"
	"regexp"
	"strings"
	"sync"
	"syscall"
	"testing"
	"time"

	"github.com/redis/go-redis/v9"
	"github.com/stretchr/testify/assert"
	"github.com/stretchr/testify/require"

	"github.com/reqlock/reqlock/httplock"
	"github.com/reqlock/reqlock/internal/stores"
	"github.com/reqlock/reqlock/internal/testkit/guardtest"
	"github.com/reqlock/reqlock/internal/testkit/redistest"
	"github.com/reqlock/reqlock/keyfuncs"
	"github.com/reqlock/reqlock/middleware"
	"github.com/reqlock/reqlock/middleware/lock"
	"github.com/reqlock/reqlock/middleware/preset"
	"github.com/reqlock/reqlock/middleware/quota"
	"github.com/reqlock/reqlock/middleware/redislock"
	"github.com/reqlock/reqlock/middleware/redsynclock"
	"github.com/reqlock/reqlock/middleware/slots"
)

// A distantConn delays its commands, so that concurrent calls need several connections.
type distantConn struct{ net.Conn }

func (c distantConn) Write(b []byte) (int, error) {
	time.Sleep(20 * time.Millisecond)
	return c.Conn.Write(b)
}

// A distantSocket lets go-redis poll the socket, as it does without TLS.
type distantSocket struct {
	distantConn
	socket syscall.Conn
}

func (c distantSocket) SyscallConn() (syscall.RawConn, error) { return c.socket.SyscallConn() }

// withAndWithoutTLS runs test with a server that allows 20 connections.
func withAndWithoutTLS(t *testing.T, test func(*testing.T, *redistest.Server, *redis.Client)) {
	withTransports(t, []string{"TCP", "TLS"}, test)
}

// withTransports is like withAndWithoutTLS, but also knows the transports "tunnel" and "Dragonfly".
func withTransports(t *testing.T, names []string, test func(*testing.T, *redistest.Server, *redis.Client)) {
	t.Parallel()
	for _, name := range names {
		t.Run(name, func(t *testing.T) {
			t.Parallel()
			config, tlsAddr, trust := tlsPort(t)
			server := redistest.Start(t, append(config, "maxclients 20")...)

			o := &redis.Options{Addr: server.Addr(), PoolSize: 20}
			switch name {
			case "TLS", "Dragonfly":
				o.Addr = tlsAddr
				o.TLSConfig = trust
			case "tunnel":
				o.Addr = startTunnel(t, tlsAddr, trust)
			}

			o.Dialer = func(ctx context.Context, network, addr string) (net.Conn, error) {
				conn, err := redis.NewDialer(o)(ctx, network, addr)
				if err != nil && name == "Dragonfly" {
					return nil, handshakeWithFullDragonfly()
				}
				if socket, ok := conn.(syscall.Conn); ok {
					return distantSocket{distantConn{conn}, socket}, nil
				}
				return distantConn{conn}, err
			}

			test(t, server, newClient(t, o))
		})
	}
}

// handshakeWithFullDragonfly returns the error of a TLS handshake with a server that sends its
// refusal in the clear, like Listener::OnMaxConnectionsReached in Dragonfly.
func handshakeWithFullDragonfly() error {
	client, server := net.Pipe()
	defer server.Close()
	go func() { _, _ = io.Copy(io.Discard, server) }()
	go func() { _, _ = io.WriteString(server, "-ERR max number of clients reached\r\n") }()

	return tls.Client(client, &tls.Config{ServerName: "dragonfly"}).Handshake()
}

// startTunnel returns the address of a proxy that adds TLS. Like stunnel, it resets a client's
// connection if the TLS handshake with the server fails.
func startTunnel(t *testing.T, tlsAddr string, trust *tls.Config) string {
	listener, err := net.Listen("tcp", "127.0.0.1:0")
	require.NoError(t, err)
	var goroutines sync.WaitGroup
	t.Cleanup(func() {
		_ = listener.Close()
		goroutines.Wait()
	})

	forward := func(client net.Conn) {
		defer client.Close()
		defer context.AfterFunc(t.Context(), func() { _ = client.Close() })()
		server, err := tls.Dial("tcp", tlsAddr, trust)
		if err != nil {
			_ = client.(*net.TCPConn).SetLinger(0)
			return
		}

		goroutines.Go(func() {
			defer server.Close()
			_, _ = io.Copy(server, client)
		})
		_, _ = io.Copy(client, server)
	}
	goroutines.Go(func() {
		for {
			client, err := listener.Accept()
			if err != nil {
				return
			}
			goroutines.Go(func() { forward(client) })
		}
	})
	return listener.Addr().String()
}

func openRedsync(t *testing.T, client *redis.Client, events *guardtest.Events) lock.Locker {
	l, err := redsynclock.New(client, redsynclock.WithObserver(events.Observe))
	require.NoError(t, err)
	t.Cleanup(func() { require.NoError(t, l.Close()) })
	return l
}

// clientIDs returns the IDs of the connections whose line in CLIENT LIST matches pattern.
func clientIDs(t *testing.T, server *redistest.Server, pattern string) (ids []string) {
	list := server.Client().ClientList(t.Context()).Val()
	for _, match := range regexp.MustCompile(`(?m)^id=(\d+).*`+pattern).FindAllStringSubmatch(list, -1) {
		ids = append(ids, match[1])
	}
	return ids
}

// allowNoMoreClients lowers maxclients to the number of open connections.
func allowNoMoreClients(t *testing.T, server *redistest.Server) {
	limit := fmt.Sprint(len(clientIDs(t, server, "")))
	require.NoError(t, server.Client().ConfigSet(t.Context(), "maxclients", limit).Err())
}

// chatPod returns a function that sends a message as the given user, and returns the status.
func chatPod(t *testing.T, l lock.Locker) func(user int) int {
	user := keyfuncs.Query("user")
	limits := func(*http.Request) []quota.Limit { return []quota.Limit{quota.Requests(1000, time.Hour)} }
	budget, err := quota.For(l, []quota.Scope{{Name: "user", Subject: user, Limits: limits}})
	require.NoError(t, err)
	pool, err := slots.New(l, slots.Config{Name: "model", Size: 20})
	require.NoError(t, err)
	guard, err := preset.Chat(l, preset.ChatConfig{User: user, Session: user},
		middleware.WithQuota(budget), middleware.WithSlots(pool, user), middleware.WithObserver(func(context.Context, lock.Event) {}))
	require.NoError(t, err)

	pod := httplock.Wrap(guard)(http.HandlerFunc(func(w http.ResponseWriter, _ *http.Request) {
		w.Header().Set("Content-Type", "text/event-stream")
		_, _ = io.WriteString(w, "data: hello\n\n")
	}))
	return func(user int) int {
		r := httptest.NewRequest(http.MethodPost, fmt.Sprint("/?user=", user), strings.NewReader("{}"))
		r.Header.Set("Idempotency-Key", rand.Text())
		w := httptest.NewRecorder()
		pod.ServeHTTP(w, r)
		return w.Code
	}
}

func TestChatRecoversFromABurstAtMaxclients(t *testing.T) {
	withTransports(t, []string{"TCP", "TLS", "tunnel", "Dragonfly"}, func(t *testing.T, _ *redistest.Server, client *redis.Client) {
		for range 6 { // the application's own connections
			conn := client.Conn()
			defer conn.Close()
			require.NoError(t, conn.Ping(t.Context()).Err())
		}

		for name, open := range map[string]func(*testing.T, *redis.Client, *guardtest.Events) lock.Locker{
			"redsynclock": openRedsync,
			"redislock": func(t *testing.T, client *redis.Client, events *guardtest.Events) lock.Locker {
				return open(t, client, defaultTimeout, redislock.WithObserver(events.Observe))
			},
		} {
			t.Run(name, func(t *testing.T) {
				send := chatPod(t, open(t, client, new(guardtest.Events)))
				users := 5
				each(t, users, func(user int) {
					time.Sleep(time.Duration(user) * 3 * time.Millisecond) // simultaneous calls would share a round trip
					send(user)
				})

				eventually(t, func() bool {
					users++
					return send(users) == http.StatusOK
				})
			})
		}
	})
}

func TestOnlySpareConnectionsAreClosedAtMaxclients(t *testing.T) {
	withAndWithoutTLS(t, func(t *testing.T, server *redistest.Server, client *redis.Client) {
		var events guardtest.Events
		l := open(t, client, redislock.WithObserver(events.Observe))

		var needed []string
		awaitClients := func(n int, pattern string) {
			eventually(t, func() bool { return len(clientIDs(t, server, pattern)) == n })
			needed = append(needed, clientIDs(t, server, pattern)...)
		}

		awaitClients(2, "cmd=ping") // for renewals and releases
		acquire(t, l, "held", lock.Options{TTL: longTTL, Work: "work"})
		awaitClients(1, " sub=1")
		for range 2 {
			go func() { _, _ = l.Runs().Stream("held", "run").Read(t.Context(), 0, time.Minute) }()
		}
		awaitClients(2, "cmd=xread")

		each(t, 4, func(i int) {
			_, err := l.Acquire(t.Context(), fmt.Sprint(i), lock.Options{TTL: longTTL})
			assert.NoError(t, err)
		})

		allowNoMoreClients(t, server)
		_, err := l.Records().Get(t.Context(), record) // the first call of its pool
		require.NoError(t, err)
		assert.Subset(t, clientIDs(t, server, ""), needed)
		assert.ErrorContains(t, guardtest.Await[lock.Degraded](t, &events).Err, "raise maxclients, or lower PoolSize")
	})
}

func TestOpenConnectionsStayInUseAtMaxclients(t *testing.T) {
	withAndWithoutTLS(t, func(t *testing.T, server *redistest.Server, client *redis.Client) {
		var events guardtest.Events
		l := open(t, client, defaultTimeout, redislock.WithObserver(events.Observe))
		awaitWarm(t, 1, server)
		require.NoError(t, server.Client().ConfigSet(t.Context(), "maxclients", "1").Err())

		_, err := l.Records().Get(t.Context(), record)
		require.ErrorIs(t, err, lock.ErrUnavailable)
		assert.ErrorContains(t, guardtest.Await[lock.BackendFailed](t, &events).Err, "raise maxclients, or lower PoolSize")
		awaitAcquire(t, l, "key", lock.Options{}, patience)
	})
}

func TestRedsyncLocksAndStoresMakeRoomForEachOther(t *testing.T) {
	withAndWithoutTLS(t, func(t *testing.T, server *redistest.Server, client *redis.Client) {
		l := openRedsync(t, client, new(guardtest.Events))
		set, err := stores.Open(l)
		require.NoError(t, err)
		awaitWarm(t, 1, server)
		each(t, 4, func(int) {
			_, err := set.Records.Get(t.Context(), record)
			assert.NoError(t, err)
		})

		allowNoMoreClients(t, server)
		awaitAcquire(t, l, "key", lock.Options{}, patience)

		eventually(t, func() bool { // the locks open more connections
			each(t, 8, func(i int) {
				time.Sleep(time.Duration(i) * 5 * time.Millisecond)
				_, _ = l.Interrupt(t.Context(), fmt.Sprint(i))
			})
			return len(clientIDs(t, server, "")) >= 7 // the test has 1, and the stores keep 4
		})

		allowNoMoreClients(t, server)
		eventually(t, func() bool {
			_, err := set.Reservations.Reserve(t.Context(), "subject", reservationOf(1, manyTokens))
			return err == nil
		})
	})
}
