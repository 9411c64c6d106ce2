package redislockers_test

import (
	"context"
	"errors"
	"net/http"
	"net/http/httptest"
	"regexp"
	"runtime"
	"strconv"
	"strings"
	"sync"
	"testing"
	"time"

	"github.com/redis/go-redis/v9"
	"github.com/stretchr/testify/require"

	"github.com/reqlock/reqlock/httplock"
	"github.com/reqlock/reqlock/internal/testkit/guardtest"
	"github.com/reqlock/reqlock/keyfuncs"
	"github.com/reqlock/reqlock/middleware"
	"github.com/reqlock/reqlock/middleware/lock"
	"github.com/reqlock/reqlock/middleware/once"
	"github.com/reqlock/reqlock/middleware/preset"
	"github.com/reqlock/reqlock/middleware/replay"
)

// A feature is a way to protect an operation with a record.
type feature string

const (
	payment feature = "Payments"
	chat    feature = "Chat"
	keyed   feature = "WithReplay"
	job     feature = "once"

	// These features allow a second run if the outcome is unknown.
	webhook     feature = "Webhook"
	unkeyed     feature = "WithUnkeyed"
	doubleClick feature = "DoubleClick"
)

// unrepeatable has the features whose claims are restored.
var unrepeatable = []feature{payment, chat, keyed, job}

// retention is that of the features job and keyed.
const retention = 2 * time.Hour

// An outcome is the result of an attempt. Other values are the texts of temporary errors.
type outcome string

const (
	ran      outcome = "ran"
	replayed outcome = "replayed"
	unknown  outcome = "outcome_unknown"
)

// A service is a pod with all features.
type service struct {
	*pod
	kind     string
	features []feature // the unrepeatable features that the Locker supports
	guards   map[feature]*middleware.Guard
	runner   *once.Runner
}

var (
	user  = keyfuncs.Const("ann")
	quiet = middleware.WithObserver(func(context.Context, lock.Event) {})
)

func startService(t *testing.T, kind string, clients ...redis.UniversalClient) *service {
	s := startServiceWithoutChat(t, kind, clients...)
	if isQuorum := len(clients) > 1; isQuorum { // It has no store for a chat's streams.
		return s
	}

	guard, err := preset.Chat(s.locks, preset.ChatConfig{User: user, Session: keyfuncs.Path}, quiet)
	require.NoError(t, err)
	s.guards[chat] = guard
	s.features = unrepeatable
	return s
}

func startServiceWithoutChat(t *testing.T, kind string, clients ...redis.UniversalClient) *service {
	s := &service{pod: startPod(t, kind, clients...), kind: kind, guards: make(map[feature]*middleware.Guard)}
	s.features = []feature{payment, keyed, job}
	recorder, err := replay.For(s.locks, retention, replay.WithUnkeyed(retention))
	require.NoError(t, err)

	s.guards[payment], err = preset.Payments(s.locks, preset.PaymentsConfig{User: user, Resource: keyfuncs.Path}, quiet)
	require.NoError(t, err)
	s.guards[keyed], err = middleware.NewGuard(s.locks, keyfuncs.Path, middleware.WithReplay(recorder), quiet)
	require.NoError(t, err)
	s.guards[unkeyed] = s.guards[keyed]

	verify := func(*http.Request, []byte) error { return nil }
	s.guards[webhook], err = preset.Webhook(s.locks, preset.WebhookConfig{Source: "shop", EventID: keyfuncs.Path, Verify: verify}, quiet)
	require.NoError(t, err)

	s.runner, err = once.New(s.locks, kind, retention, once.WithObserver(func(context.Context, lock.Event) {}))
	require.NoError(t, err)
	return s
}

// attempt sends the operation with the given ID once. Its work succeeds immediately.
func (s *service) attempt(f feature, id string) outcome {
	return s.attemptWith(f, id, func(context.Context) error { return nil })
}

// attemptWith is like attempt with other work. If that work has started, the outcome is ran.
func (s *service) attemptWith(f feature, id string, work func(context.Context) error) outcome {
	started := false
	notingWork := func(ctx context.Context) error {
		started = true
		return work(ctx)
	}

	var result outcome
	if f == job {
		result = s.runJob(id, notingWork)
	} else {
		result = s.post(f, id, notingWork)
	}
	if started {
		return ran
	}
	return result
}

func (s *service) runJob(id string, work func(context.Context) error) outcome {
	_, _, err := once.Do(context.Background(), s.runner, id, func(ctx context.Context) (string, error) { return "done", work(ctx) })
	switch {
	case err == nil:
		return replayed
	case errors.Is(err, once.ErrOutcomeUnknown):
		return unknown
	default:
		return outcome(err.Error())
	}
}

func (s *service) post(f feature, id string, work func(context.Context) error) outcome {
	handler := http.HandlerFunc(func(w http.ResponseWriter, r *http.Request) {
		if err := work(r.Context()); err != nil {
			w.WriteHeader(http.StatusInternalServerError)
			return
		}
		w.WriteHeader(http.StatusCreated)
	})
	request := httptest.NewRequest(http.MethodPost, "/"+s.kind+"/"+string(f)+"/"+id, nil)
	if f != unkeyed && f != doubleClick {
		request.Header.Set("Idempotency-Key", id)
	}

	response := httptest.NewRecorder()
	httplock.Wrap(s.guards[f])(handler).ServeHTTP(response, request)
	switch body := response.Body.String(); {
	case response.Code == http.StatusCreated:
		return replayed
	case response.Code == http.StatusConflict && strings.Contains(body, string(unknown)):
		return unknown
	default:
		return outcome(body)
	}
}

// patience is the limit of a wait for Redis, and retryPause is the pause between two attempts.
const patience, retryPause = time.Minute, 100 * time.Millisecond

// retry repeats an operation like a client, until its outcome is final.
func (s *service) retry(f feature, id string) outcome {
	deadline := time.Now().Add(patience)
	for {
		result := s.attempt(f, id)
		if result == ran || result == replayed || result == unknown || time.Now().After(deadline) {
			return result
		}
		time.Sleep(retryPause)
	}
}

// keepRunning starts an operation whose work ignores its context, and returns when the test ends.
func (s *service) keepRunning(t *testing.T, f feature, id string) {
	started := make(chan outcome, 2)
	var attempts sync.WaitGroup
	t.Cleanup(attempts.Wait)
	attempts.Go(func() {
		started <- s.attemptWith(f, id, func(context.Context) error {
			started <- ran
			<-t.Context().Done()
			runtime.Goexit() // Otherwise the guard could abort the response with a panic.
			return nil
		})
	})
	require.Equal(t, ran, <-started)
}

var lossWarning = regexp.MustCompile(`restored the claims of (\d+) operations.*appendonly`)

// restored returns the number of claims in each warning about lost records.
func (s *service) restored() (claims []int) {
	for _, warning := range guardtest.Of[lock.Degraded](&s.events) {
		if match := lossWarning.FindStringSubmatch(warning.Err.Error()); match != nil {
			n, _ := strconv.Atoi(match[1])
			claims = append(claims, n)
		}
	}
	return claims
}
