package main

import (
	"context"
	"crypto/rand"
	"encoding/json"
	"errors"
	"fmt"
	"io"
	"log"
	"net/http"
	"os"
	"runtime"
	"strings"
	"time"

	"github.com/jackc/pgx/v5/pgxpool"

	"github.com/reqlock/reqlock/internal/e2e/chaos/history"
	"github.com/reqlock/reqlock/middleware/lock"
)

const lateWriteDelay = 200 * time.Millisecond

// A service is the guarded handler of all routes. It works in steps, and each
// step writes an entry to the journal and an event to the client.
type service struct {
	config   history.PodConfig
	journal  *os.File
	db       *pgxpool.Pool
	provider *http.Client
}

func (s *service) ServeHTTP(w http.ResponseWriter, r *http.Request) {
	// The run starts after its call, so the checks count the calls that the provider has served.
	if strings.HasPrefix(r.URL.Path, fmt.Sprintf("/%s/", history.Transport)) && !s.callModel(r.Context()) {
		http.Error(w, `{"reason":"call_failed"}`, http.StatusServiceUnavailable)
		return
	}
	run := s.start(r)
	w.Header().Set("Content-Type", "text/event-stream")
	switch run.Request.Route {
	case history.Busy:
		s.compute(r.Context(), run)
		s.stream(r.Context(), w, run)
	case history.Register:
		s.swap(r.Context(), w, run)
	case history.Transaction:
		s.transact(r.Context(), w, run)
	default:
		s.stream(r.Context(), w, run)
	}
	if errors.Is(context.Cause(r.Context()), lock.ErrLost) {
		s.record(history.Entry{RunID: run.ID, Lost: history.Now()})
	}
}

// compute keeps the processor busy for longer than the TTL. Concurrent runs take turns, so every
// other goroutine of the pod waits for all of them. A run skips its turn if that wait has reached 7 %
// of the TTL, so that the wait does not depend on the machine.
func (s *service) compute(ctx context.Context, run *history.Run) {
	const (
		turn         = 3 * time.Millisecond
		turnsPerStep = 4 // about as many as a renewal needs
	)
	var waited time.Duration
	for {
		now := history.Now()
		if ctx.Err() != nil || now-run.Started > run.TTL*11/10 {
			return
		}
		s.record(history.Entry{RunID: run.ID, Step: now})
		for range turnsPerStep {
			for start := time.Now(); waited < run.TTL*7/100 && time.Since(start) < turn; {
			}
			yielded := time.Now()
			runtime.Gosched()
			waited = time.Since(yielded)
		}
	}
}

// callModel reports whether the provider has answered.
func (s *service) callModel(ctx context.Context) bool {
	body := strings.NewReader(`{"model":"m","messages":[{"role":"user","content":"hi"}]}`)
	call := must(http.NewRequestWithContext(ctx, http.MethodPost, s.config.Provider+"/v1/chat/completions", body))
	call.Header.Set("Content-Type", "application/json")
	resp, err := s.provider.Do(call)
	if err != nil {
		return false
	}
	defer resp.Body.Close()
	_, err = io.Copy(io.Discard, resp.Body)
	return err == nil && resp.StatusCode == http.StatusOK
}

func (s *service) start(r *http.Request) *history.Run {
	route, key, _ := strings.Cut(r.URL.Path[1:], "/")
	req := history.Request{Route: history.Route(route), Key: key, User: r.Header.Get("User"), IdempotencyKey: r.Header.Get("Idempotency-Key")}
	if json.NewDecoder(r.Body).Decode(&req.Body) != nil {
		panic(http.ErrAbortHandler) // the client has disconnected
	}
	lease, _ := lock.From(r.Context())
	run := &history.Run{
		ID: rand.Text()[:12], Pod: s.config.Index, Request: req, Fence: lease.Fence(), TTL: s.config.TTL(req.Route),
		Arrived: r.Context().Value(arrivalKey{}).(history.Time), Started: history.Now(),
	}
	s.record(history.Entry{Start: run})
	return run
}

// stream returns normally when it is cancelled, so the guard must abort the response.
func (s *service) stream(ctx context.Context, w http.ResponseWriter, run *history.Run) {
	body := run.Request.Body
	for step := range body.Steps {
		now := history.Now() // read first: if ctx is valid below, it was also valid at this time
		cause := context.Cause(ctx)
		// An interrupted or abandoned handler keeps its key until it returns. Its context can
		// no longer report a loss, so the step counts only if the lease is too young to expire.
		if cause == nil || !errors.Is(cause, lock.ErrLost) && now-run.Arrived < history.TTL/2 {
			s.record(history.Entry{RunID: run.ID, Step: now})
		}
		if cause != nil {
			return
		}
		if body.Abort && step == body.Steps-1 {
			panic(http.ErrAbortHandler)
		}
		fmt.Fprint(w, event(run, step))
		_ = http.NewResponseController(w).Flush()
		yield()
		time.Sleep(history.StepTime)
	}
}

func event(run *history.Run, step int) string {
	return "data: " + run.Request.Event(run.ID, step) + "\n\n"
}

// yield lets the other runnable goroutines run. Go prefers a goroutine that wakes
// from a sleep, so in a backlog a handler could overtake its cancellation many times.
// One call of Gosched lets only 61 of up to 256 locally queued goroutines pass.
func yield() {
	for range 8 {
		runtime.Gosched()
	}
}

// swap reads the register, works, and writes the register even if the lease has
// ended. Only the fence protects that write.
func (s *service) swap(ctx context.Context, w http.ResponseWriter, run *history.Run) {
	call := func(operation string) {
		resp, err := http.Post(fmt.Sprintf("%s/%s?run=%s&fence=%d", s.config.Register, operation, run.ID, run.Fence), "", nil)
		if err != nil {
			log.Print(err)
			return
		}
		_ = resp.Body.Close()
	}
	call("read")
	s.stream(ctx, w, run)
	if run.Request.Body.LateWrite {
		time.AfterFunc(lateWriteDelay, func() { call("write") })
	} else {
		call("write")
	}
}

func (s *service) record(e history.Entry) {
	if err := e.Append(s.journal); err != nil {
		log.Fatal(err)
	}
}
