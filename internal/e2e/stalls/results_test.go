//go:build !premerge

package stalls_test

import (
	"bufio"
	"context"
	"errors"
	"io"
	"net/http"
	"net/http/httptest"
	"strings"
	"sync"
	"testing"
	"time"

	"github.com/redis/go-redis/v9"
	"github.com/stretchr/testify/assert"
	"github.com/stretchr/testify/require"

	"github.com/reqlock/reqlock/internal/testkit"
	"github.com/reqlock/reqlock/internal/testkit/guardtest"
	"github.com/reqlock/reqlock/internal/testkit/pgtest"
	"github.com/reqlock/reqlock/internal/testkit/redistest"
	"github.com/reqlock/reqlock/internal/testkit/sitetest"
	"github.com/reqlock/reqlock/keyfuncs"
	"github.com/reqlock/reqlock/middleware"
	"github.com/reqlock/reqlock/middleware/lock"
	"github.com/reqlock/reqlock/middleware/once"
	"github.com/reqlock/reqlock/middleware/pglock"
	"github.com/reqlock/reqlock/middleware/preset"
	"github.com/reqlock/reqlock/middleware/quota"
	"github.com/reqlock/reqlock/middleware/records"
	"github.com/reqlock/reqlock/middleware/redislock"
	"github.com/reqlock/reqlock/middleware/redsynclock"
)

type closableLocker interface {
	lock.Locker
	io.Closer
}

// recordStores start a server, and return the function that connects a pod through its own proxy.
var recordStores = map[string]func(*testing.T) func() (closableLocker, *redistest.Proxy){
	"redislock": func(t *testing.T) func() (closableLocker, *redistest.Proxy) {
		return redisPods(t, func(c *redis.Client) (closableLocker, error) { return redislock.New(c) })
	},
	"redsynclock": func(t *testing.T) func() (closableLocker, *redistest.Proxy) {
		return redisPods(t, func(c *redis.Client) (closableLocker, error) { return redsynclock.New(c) })
	},
	"pglock": func(t *testing.T) func() (closableLocker, *redistest.Proxy) {
		server := pgtest.Start(t)
		require.NoError(t, pglock.Migrate(t.Context(), pgtest.Pool(t, server.URL("postgres"))))
		return func() (closableLocker, *redistest.Proxy) {
			link := redistest.NewProxy(t, server.Addr())
			return opened(pglock.New(pgtest.Pool(t, strings.Replace(server.URL("postgres"), server.Addr(), link.Addr(), 1))))(t), link
		}
	},
}

func redisPods(t *testing.T, open func(*redis.Client) (closableLocker, error)) func() (closableLocker, *redistest.Proxy) {
	server := redistest.Start(t)
	return func() (closableLocker, *redistest.Proxy) {
		link := redistest.NewProxy(t, server.Addr())
		return opened(open(opened(redis.NewClient(&redis.Options{Addr: link.Addr()}), nil)(t)))(t), link
	}
}

// A worker is a pod with the default options. Its operations are "payment", "webhook" and "once".
type worker struct {
	locks  closableLocker
	link   *redistest.Proxy
	guards map[string]*middleware.Guard
	runner *once.Runner
	events guardtest.Events
}

var operations = []string{"payment", "webhook", "once"}

func newWorker(t *testing.T, connect func() (closableLocker, *redistest.Proxy)) *worker {
	w, id := new(worker), keyfuncs.Header("Idempotency-Key")
	w.locks, w.link = connect()
	observe := middleware.WithObserver(w.events.Observe)
	payments, paymentsErr := preset.Payments(w.locks, preset.PaymentsConfig{User: id, Resource: id}, observe)
	webhooks, webhooksErr := preset.Webhook(w.locks, preset.WebhookConfig{
		Source: "shop", EventID: id, Verify: func(*http.Request, []byte) error { return nil },
	}, observe)
	runner, runnerErr := once.New(w.locks, "jobs", time.Hour, once.WithObserver(w.events.Observe))
	require.NoError(t, errors.Join(paymentsErr, webhooksErr, runnerErr))
	w.guards, w.runner = map[string]*middleware.Guard{"payment": payments, "webhook": webhooks}, runner
	return w
}

// do returns the result of an operation, or the text of its rejection.
func (w *worker) do(operation, id string, work func() string) string {
	if operation == "once" {
		result, _, err := once.Do(context.Background(), w.runner, id, func(context.Context) (string, error) { return work(), nil })
		if err != nil {
			return err.Error()
		}
		return result
	}
	response, r := httptest.NewRecorder(), httptest.NewRequest(http.MethodPost, "/", nil)
	r.Header.Set("Idempotency-Key", id)
	w.guards[operation].Serve(response, r, http.HandlerFunc(func(w http.ResponseWriter, _ *http.Request) { io.WriteString(w, work()) }))
	return response.Body.String()
}

// retry repeats an operation until its result matches pattern. It must not run or become unknown.
func (w *worker) retry(t *testing.T, operation, id, pattern string) {
	t.Helper()
	require.EventuallyWithT(t, func(c *assert.CollectT) {
		result := w.do(operation, id, func() string { return "second run" })
		assert.NotRegexp(t, "second run|unknown", result, operation)
		assert.Regexp(c, pattern, result, operation)
	}, 2*testkit.LongTimeout, 50*time.Millisecond)
}

// finishInOutage starts all operations, cuts the links, and lets the operations succeed.
func (w *worker) finishInOutage(t *testing.T, links ...*redistest.Proxy) {
	var started, finished sync.WaitGroup
	cut := make(chan struct{})
	for _, operation := range operations {
		started.Add(1)
		finished.Go(func() {
			start := sync.OnceFunc(started.Done)
			defer start()
			assert.Equal(t, "done", w.do(operation, "id", func() string { start(); <-cut; return "done" }))
		})
	}
	started.Wait()

	for _, link := range links {
		link.BlackHole(true)
	}
	close(cut)
	finished.Wait()
}

func TestRetryWaitsForAResultAfterAnOutageLongerThanTheTTL(t *testing.T) {
	t.Parallel()
	for name, start := range recordStores {
		t.Run(name, func(t *testing.T) {
			t.Parallel()
			connect := start(t)
			first, second := newWorker(t, connect), newWorker(t, connect)
			first.finishInOutage(t, first.link, second.link)
			require.Contains(t, second.do("once", "id", nil), "unavailable")
			time.Sleep(lock.DefaultTTL + time.Second)

			second.link.BlackHole(false)
			late := newWorker(t, connect) // a pod that has not seen the outage
			late.retry(t, "payment", "id", "in_progress")
			for _, operation := range operations {
				second.retry(t, operation, "id", "in.progress")
			}
			state, err := late.runner.State(t.Context(), "id")
			require.NoError(t, err)
			require.Equal(t, records.Running, state)
			require.ErrorContains(t, late.runner.AllowRetry(t.Context(), "id"), "running")

			first.link.BlackHole(false)
			for _, operation := range operations {
				second.retry(t, operation, "id", "^done$")
			}
		})
	}
}

func TestCloseStoresResultsAfterAnOutage(t *testing.T) {
	t.Parallel()
	for name, start := range recordStores {
		t.Run(name, func(t *testing.T) {
			t.Parallel()
			connect := start(t)
			first, second := newWorker(t, connect), newWorker(t, connect)

			first.finishInOutage(t, first.link)
			defer time.AfterFunc(6*time.Second, func() { first.link.BlackHole(false) }).Stop()
			require.NoError(t, first.locks.Close())
			require.Empty(t, guardtest.Of[lock.Degraded](&first.events))

			for _, operation := range operations {
				second.retry(t, operation, "id", "^done$")
			}
		})
	}
}

// docs/operation/deployment.md states both limits.
func TestCloseReturnsWithinTheDocumentedLimits(t *testing.T) {
	t.Parallel()
	for name, start := range recordStores {
		t.Run(name, func(t *testing.T) {
			t.Parallel()
			connect := start(t)
			healthy, cutOff := newWorker(t, connect), newWorker(t, connect)
			require.Equal(t, "done", healthy.do("payment", "other", func() string { return "done" }))
			cutOff.finishInOutage(t, cutOff.link)

			for w, limit := range map[*worker]time.Duration{healthy: time.Second, cutOff: 15 * time.Second} {
				begin := time.Now()
				require.NoError(t, w.locks.Close())
				t.Log(time.Since(begin))
				require.Less(t, time.Since(begin), limit)
			}

			require.Len(t, guardtest.Of[lock.Unprotected](&cutOff.events), len(operations))
			require.ErrorContains(t, guardtest.Await[lock.Degraded](t, &cutOff.events).Err, "shutdown")
		})
	}
}

// serveChat serves answers that end when finish is closed. GET resumes an answer.
func (w *worker) serveChat(t *testing.T, finish <-chan struct{}, opts ...middleware.Option) *httptest.Server {
	user := keyfuncs.Header("X-User")
	guard, err := preset.Chat(w.locks, preset.ChatConfig{User: user, Session: user}, append(opts, middleware.WithObserver(w.events.Observe))...)
	require.NoError(t, err)

	answer := http.HandlerFunc(func(w http.ResponseWriter, r *http.Request) {
		w.Header().Set("Content-Type", "text/event-stream")
		io.WriteString(w, `data: {"choices":[{"delta":{"content":"first"}}]}`+"\n\n")
		w.(http.Flusher).Flush()
		select {
		case <-finish:
			io.WriteString(w, `data: {"choices":[{"delta":{},"finish_reason":"stop"}],"usage":{"total_tokens":7}}`+"\n\ndata: [DONE]\n\n")
		case <-t.Context().Done():
		}
	})

	return sitetest.Serve(t, http.HandlerFunc(func(w http.ResponseWriter, r *http.Request) {
		if r.Method == http.MethodGet {
			guard.Resume(w, r)
		} else {
			guard.Serve(w, r, answer)
		}
	}), false)
}

// follow waits for the first event of an answer, and returns the function that reads the rest.
func follow(t *testing.T, srv *httptest.Server, method string, header ...string) func() string {
	r, err := http.NewRequestWithContext(t.Context(), method, srv.URL, strings.NewReader(`{"model":"m"}`))
	require.NoError(t, err)
	r.Header.Set("X-User", "ann")
	if len(header) > 0 {
		r.Header.Set(header[0], header[1])
	}

	response, err := srv.Client().Do(r)
	require.NoError(t, err)
	require.Equal(t, http.StatusOK, response.StatusCode)
	body := bufio.NewReader(response.Body)
	_, err = body.ReadString('}')
	require.NoError(t, err)

	return func() string {
		defer response.Body.Close()
		rest, _ := io.ReadAll(body)
		return string(rest)
	}
}

func TestCloseCompletesStreamsAfterAnOutage(t *testing.T) {
	t.Parallel()
	for name, c := range map[string]struct{ locker, method string }{
		"joined":               {"redislock", http.MethodPost},
		"resumed":              {"redislock", http.MethodGet},
		"resumed, redsynclock": {"redsynclock", http.MethodGet},
	} {
		t.Run(name, func(t *testing.T) {
			t.Parallel()
			connect, finish := recordStores[c.locker](t), make(chan struct{})
			first, second := newWorker(t, connect), newWorker(t, connect)
			srv := first.serveChat(t, finish)
			leader, reader := follow(t, srv, http.MethodPost), follow(t, second.serveChat(t, nil), c.method)

			first.link.BlackHole(true)
			second.link.BlackHole(true)
			time.AfterFunc(3*time.Second, func() {
				first.link.BlackHole(false)
				second.link.BlackHole(false)
			})

			close(finish)
			require.Contains(t, leader(), "[DONE]")

			srv.Close()
			require.NoError(t, first.locks.Close())
			require.Contains(t, reader(), "[DONE]")
		})
	}
}

func TestWarningsExplainACloseDuringAnAnswer(t *testing.T) {
	t.Parallel()
	w := newWorker(t, recordStores["redislock"](t))
	budget, err := quota.For(w.locks, []quota.Scope{{Name: "user", Subject: keyfuncs.Const("ann"), Limits: func(*http.Request) []quota.Limit { return []quota.Limit{tokenLimit} }}})
	require.NoError(t, err)
	finish := make(chan struct{})
	srv := w.serveChat(t, finish, middleware.WithQuota(budget))
	answer := follow(t, srv, http.MethodPost, "Idempotency-Key", "k")

	start := time.Now()
	require.NoError(t, w.locks.Close())
	require.Less(t, time.Since(start), 5*time.Second)

	close(finish)
	answer()
	require.EventuallyWithT(t, func(c *assert.CollectT) {
		assert.Subset(c, guardtest.Of[lock.Unprotected](&w.events), []lock.Unprotected{
			{Feature: "replay", Cause: "result_lost"}, {Feature: "resume", Cause: "store_unavailable"}, {Feature: "quota", Cause: "charge_lost"},
		})
	}, testkit.LongTimeout, 10*time.Millisecond)

	for _, warning := range guardtest.Of[lock.Degraded](&w.events) {
		if text := warning.Err.Error(); strings.Contains(text, "_lost") || strings.Contains(text, "store_unavailable") {
			assert.Contains(t, text, "before you call Close")
			assert.NotContains(t, text, "check")
		}
	}
}
