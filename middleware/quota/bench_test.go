package quota_test

import (
	"context"
	"crypto/rand"
	"fmt"
	"io"
	"maps"
	"net/http"
	"slices"
	"strings"
	"sync"
	"testing"
	"time"

	"github.com/redis/go-redis/v9"
	"github.com/stretchr/testify/require"

	"github.com/reqlock/reqlock/internal/testkit/redistest"
	"github.com/reqlock/reqlock/internal/testkit/sitetest"
	"github.com/reqlock/reqlock/middleware/lock"
	"github.com/reqlock/reqlock/middleware/quota"
	"github.com/reqlock/reqlock/middleware/redislock"
)

// limited lists limits that are too high to be reached.
var limited = []struct {
	name   string
	limits []quota.Limit
}{
	{"requests", []quota.Limit{quota.Requests(1<<40, time.Minute)}},
	{"four", []quota.Limit{
		quota.Requests(1<<40, time.Minute), quota.Tokens(1<<40, time.Minute),
		quota.Tokens(1<<40, quota.PerMonth(nil)), quota.Concurrent(1 << 20),
	}},
}

func openBudget(t testing.TB, server *redistest.Server) *quota.Budget {
	locks, err := redislock.New(server.Client(), redislock.WithObserver(func(context.Context, lock.Event) {}))
	require.NoError(t, err)
	t.Cleanup(func() { require.NoError(t, locks.Close()) })
	return quota.New(locks, func(*http.Request) (string, error) { return "u", nil }, always())
}

// spendOnce reserves and settles.
func spendOnce(ctx context.Context, b *quota.Budget, limits []quota.Limit) error {
	r, err := b.Reserve(ctx, "u", limits, 100)
	if err != nil {
		return err
	}
	return r.Settle(ctx, 70)
}

func TestReserveAndSettleAreTwoCommands(t *testing.T) {
	server := redistest.Start(t)
	b := openBudget(t, server)
	for _, l := range limited {
		t.Run(l.name, func(t *testing.T) {
			require.NoError(t, spendOnce(t.Context(), b, l.limits)) // scripts are loaded
			m := server.Monitor(t)
			require.NoError(t, spendOnce(t.Context(), b, l.limits))
			calls := m.Stop().TopLevel().WithoutSetUp()
			require.Equal(t, []string{"evalsha", "evalsha"}, calls.Names(), "%v", calls)
		})
	}
}

func TestAnchoredWindowsAllocateNoMoreThanPerMonth(t *testing.T) {
	b := newBudget(nil)
	allocations := func(window quota.Calendar) float64 {
		limits := []quota.Limit{quota.Tokens(1<<40, window)}
		return testing.AllocsPerRun(100, func() { require.NoError(t, spendOnce(t.Context(), b, limits)) })
	}

	for unit, from := range anchoredWindows {
		require.LessOrEqual(t, allocations(from(time.Now())), allocations(month), unit)
	}
}

func TestCallSendsOneCommandBeforeTheProvider(t *testing.T) {
	server := redistest.Start(t)
	ctx := inJob(t, transportBudget(t, sitetest.OpenLocks(t, server), plenty), plenty)
	m := server.Monitor(t)
	client := inMemoryProvider(func() string {
		calls := m.Stop().TopLevel().WithoutSetUp()
		require.Equal(t, []string{"evalsha"}, calls.Names(), "%v", calls)
		return used9
	})
	callOnce(t, ctx, client)
}

// inMemoryProvider returns a client whose calls get the result of stream, without a network.
func inMemoryProvider(stream func() string) *http.Client {
	return &http.Client{Transport: quota.Transport(roundTripper(func(r *http.Request) (*http.Response, error) {
		header := http.Header{"Content-Type": {"text/event-stream"}}
		return &http.Response{StatusCode: http.StatusOK, Header: header, Body: io.NopCloser(strings.NewReader(stream()))}, r.Body.Close()
	}))}
}

func callOnce(t testing.TB, ctx context.Context, client *http.Client) {
	r, err := http.NewRequestWithContext(ctx, http.MethodPost, "http://127.0.0.1/v1/chat/completions", strings.NewReader(streamRequest))
	require.NoError(t, err)
	response, err := client.Do(r)
	require.NoError(t, err)
	defer response.Body.Close()
	for chunk := make([]byte, 300); err == nil; { // about one event, as a live stream delivers them
		_, err = response.Body.Read(chunk)
	}
	require.Equal(t, io.EOF, err)
}

// BenchmarkTransport reads a stream of 10,000 tokens, and makes a short call with a budget in Redis.
func BenchmarkTransport(b *testing.B) {
	for name, tokens := range map[string]int{"stream": 10_000, "call": 1} {
		b.Run(name, func(b *testing.B) {
			stream := sitetest.Events(sitetest.ChatChunks(tokens)) + used9 + done
			ctx := inJob(b, transportBudget(b, sitetest.OpenLocks(b, redistest.Start(b)), plenty), plenty)
			client := inMemoryProvider(func() string { return stream })

			b.ReportAllocs()
			for b.Loop() {
				callOnce(b, ctx, client)
			}
			b.ReportMetric(float64(b.Elapsed().Nanoseconds())/float64(b.N*tokens), "ns/token")
		})
	}
}

// BenchmarkReserveSettle measures Reserve and Settle, compared with plain EVALSHA calls that have
// the same arguments. The plain calls run either the same scripts or empty scripts with replies of
// the same size.
func BenchmarkReserveSettle(b *testing.B) {
	server := redistest.Start(b)
	budget := openBudget(b, server)
	client := redis.NewClient(&redis.Options{Addr: server.Addr()})
	defer client.Close()

	for _, l := range limited {
		ours := func(ctx context.Context) error { return spendOnce(ctx, budget, l.limits) }
		require.NoError(b, ours(b.Context())) // scripts are loaded
		m := server.Monitor(b)
		require.NoError(b, ours(b.Context()))
		pair := m.Stop().TopLevel().WithoutSetUp()

		for _, n := range []int{1, 64} {
			b.Run(fmt.Sprintf("%s/%d/nothing", l.name, n), func(b *testing.B) { each(b, n, evalsha(client, doNothing(b, client, pair))) })
			b.Run(fmt.Sprintf("%s/%d/bare", l.name, n), func(b *testing.B) { each(b, n, evalsha(client, pair)) })
			b.Run(fmt.Sprintf("%s/%d/quota", l.name, n), func(b *testing.B) { each(b, n, ours) })
		}
	}
}

// BenchmarkCalendars reserves and settles with each kind of Calendar. It creates the limit each time,
// as the function of a Scope does.
func BenchmarkCalendars(b *testing.B) {
	stores := map[string]*quota.Budget{"memory": newBudget(nil), "redis": openBudget(b, redistest.Start(b))}
	anchor := time.Date(2026, 1, 31, 14, 5, 9, 0, time.UTC)
	calendars := map[string]func() quota.Calendar{
		"PerMonth":     func() quota.Calendar { return quota.PerMonth(nil) },
		"PerMonthFrom": func() quota.Calendar { return quota.PerMonthFrom(anchor) },
		"PerWeekFrom":  func() quota.Calendar { return quota.PerWeekFrom(anchor) },
	}

	for _, store := range slices.Sorted(maps.Keys(stores)) {
		for _, name := range slices.Sorted(maps.Keys(calendars)) {
			budget, calendar := stores[store], calendars[name]
			b.Run(store+"/"+name, func(b *testing.B) {
				each(b, 1, func(ctx context.Context) error {
					return spendOnce(ctx, budget, []quota.Limit{quota.Tokens(1<<40, calendar())})
				})
			})
		}
	}
}

// evalsha returns a function that repeats calls with a new reservation ID each time.
func evalsha(client *redis.Client, calls redistest.Calls) func(context.Context) error {
	const id = 6 // index of the ID argument; see reservation.lua
	return func(ctx context.Context) error {
		reservation := rand.Text()
		for _, c := range calls {
			args := anys(c.Args)
			args[id] = reservation
			if err := client.Do(ctx, args...).Err(); err != nil {
				return err
			}
		}
		return nil
	}
}

// doNothing returns copies of calls that run empty scripts with replies of the same size.
func doNothing(b *testing.B, client *redis.Client, calls redistest.Calls) (others redistest.Calls) {
	for _, c := range calls {
		reply, err := client.Do(b.Context(), anys(c.Args)...).Result()
		require.NoError(b, err)
		text := "return 1"
		if fields, ok := reply.([]any); ok {
			text = "return {" + strings.Trim(strings.Join(strings.Fields(fmt.Sprint(fields)), ","), "[]") + "}"
		}

		sha, err := client.ScriptLoad(b.Context(), text).Result()
		require.NoError(b, err)
		c.Args = slices.Clone(c.Args)
		c.Args[1] = sha
		others = append(others, c)
	}
	return others
}

func anys(words []string) []any {
	all := make([]any, len(words))
	for i, w := range words {
		all[i] = w
	}
	return all
}

// each calls do b.N times from n goroutines.
func each(b *testing.B, n int, do func(context.Context) error) {
	b.ReportAllocs()
	share := func(times int) {
		for range times {
			if err := do(b.Context()); err != nil {
				b.Error(err)
				return
			}
		}
	}

	var all sync.WaitGroup
	b.ResetTimer()
	for i := range n {
		all.Go(func() { share((b.N + i) / n) })
	}
	all.Wait()
}

// BenchmarkDenial measures a denial while the subject has many running reservations.
func BenchmarkDenial(b *testing.B) {
	stores := map[string]*quota.Budget{
		"memory": quota.New(nil, func(*http.Request) (string, error) { return "u", nil }, always()),
		"redis":  openBudget(b, redistest.Start(b)),
	}
	for name, budget := range stores {
		for _, running := range []int64{100, 1000, 10_000} {
			b.Run(fmt.Sprint(name, "/", running), func(b *testing.B) {
				subject, limits := rand.Text(), []quota.Limit{quota.Tokens(running, quota.PerMonth(nil))}
				for range running {
					r, err := budget.Reserve(b.Context(), subject, limits, 1)
					require.NoError(b, err)
					defer r.Cancel(b.Context())
				}

				for b.Loop() {
					_, err := budget.Reserve(b.Context(), subject, limits, 1)
					require.Error(b, err)
				}
			})
		}
	}
}

// BenchmarkScopes reserves and settles over a slow link, and reports the time in round trips.
// Each scope limits tokens and money.
func BenchmarkScopes(b *testing.B) {
	line := redistest.NewProxy(b, redistest.Start(b).Addr())
	client := redis.NewClient(&redis.Options{Addr: line.Addr()})
	defer client.Close()
	locks, err := redislock.New(client)
	require.NoError(b, err)
	defer locks.Close()

	budget := budgetFor(b, locks, threeScopes(plenty, plenty))
	line.Delay(5 * time.Millisecond)
	job := quota.Job{Model: "flat", Limits: make(map[quota.Account][]quota.Limit)}
	for i, account := range []quota.Account{userAccount, teamAccount, serviceAccount} {
		job.Limits[account] = []quota.Limit{plenty, quota.Tokens(1e9, month)}
		b.Run(fmt.Sprint(i+1), func(b *testing.B) {
			var pings time.Duration
			for b.Loop() {
				r, err := budget.ReserveJob(b.Context(), job)
				require.NoError(b, err)
				require.NoError(b, r.Settle(b.Context(), 1))

				start := time.Now()
				require.NoError(b, client.Ping(b.Context()).Err())
				pings += time.Since(start)
			}
			b.ReportMetric(float64(b.Elapsed()-pings)/float64(pings), "round-trips/op")
		})
	}
}
