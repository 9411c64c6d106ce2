package main

import (
	"bytes"
	"errors"
	"io"
	"net/http"
	"net/http/httptest"
	"time"

	"github.com/redis/go-redis/v9"

	"github.com/reqlock/reqlock/httplock"
	"github.com/reqlock/reqlock/keyfuncs"
	"github.com/reqlock/reqlock/middleware"
	"github.com/reqlock/reqlock/middleware/preset"
	"github.com/reqlock/reqlock/middleware/redislock"
	"github.com/reqlock/reqlock/middleware/replay"
)

// A setup is one way to protect the chat handler.
type setup struct {
	name   string
	routes func(mux *http.ServeMux, locks *redislock.Locker, chat http.Handler) error
}

var setups = []setup{
	{"no protection", noProtection},
	{"lock alone", lockAlone},
	{"join, replay, resume", joinReplayResume},
}

const userHeader = "X-User-ID"

// outageWait lets requests survive a stall of Redis, which shares the CPU with all users.
const outageWait = 10 * time.Second

// Each user has one chat, so the user is both the key and the caller.
var userKey = keyfuncs.Header(userHeader)

func noProtection(mux *http.ServeMux, _ *redislock.Locker, chat http.Handler) error {
	mux.Handle("POST /chat", chat)
	return nil
}

func lockAlone(mux *http.ServeMux, locks *redislock.Locker, chat http.Handler) error {
	guarded := httplock.New(locks, userKey, middleware.WithWait(userTimeout), middleware.WithOutageWait(outageWait))
	mux.Handle("POST /chat", guarded(chat))
	return nil
}

func joinReplayResume(mux *http.ServeMux, locks *redislock.Locker, chat http.Handler) error {
	// Some of the simulated clients retry without an Idempotency-Key.
	recorder, err := replay.For(locks, time.Hour, replay.WithUnkeyed(time.Minute))
	if err != nil {
		return err
	}
	guard, err := preset.Chat(locks, preset.ChatConfig{User: userKey, Session: keyfuncs.Const("chat")},
		middleware.WithWait(userTimeout), middleware.WithReplay(recorder), middleware.WithBufferedBody())
	if err != nil {
		return err
	}
	mux.Handle("POST /chat", httplock.Wrap(guard)(chat))
	mux.HandleFunc("GET /chat/stream", guard.Resume)
	return nil
}

// startPod starts an HTTP server on loopback with its own Redis client and Locker.
func startPod(s setup, redisAddr, modelURL string) (url string, stop func() error, err error) {
	client := redis.NewClient(&redis.Options{Addr: redisAddr})
	locks, err := redislock.New(client)
	if err != nil {
		return "", nil, errors.Join(err, client.Close())
	}
	mux := http.NewServeMux()
	if err := s.routes(mux, locks, relay(modelURL)); err != nil {
		return "", nil, errors.Join(err, locks.Close(), client.Close())
	}
	srv := httptest.NewServer(mux)
	return srv.URL, func() error {
		srv.Close()
		return errors.Join(locks.Close(), client.Close())
	}, nil
}

// relay returns the chat handler of all set-ups. It streams the model's answer,
// and cancels the call when the request's context is cancelled.
func relay(modelURL string) http.HandlerFunc {
	return func(w http.ResponseWriter, r *http.Request) {
		resp, err := callModel(r, modelURL)
		if err != nil {
			http.Error(w, "the model is unavailable", http.StatusBadGateway)
			return
		}
		defer resp.Body.Close()
		w.Header().Set("Content-Type", resp.Header.Get("Content-Type"))
		w.WriteHeader(resp.StatusCode)
		if _, err := io.Copy(flushWriter{w}, resp.Body); err != nil {
			panic(http.ErrAbortHandler)
		}
	}
}

func callModel(r *http.Request, modelURL string) (*http.Response, error) {
	prompt, err := io.ReadAll(r.Body)
	if err != nil {
		return nil, err
	}
	req, err := http.NewRequestWithContext(r.Context(), http.MethodPost, modelURL, bytes.NewReader(prompt))
	if err != nil {
		return nil, err
	}
	return http.DefaultClient.Do(req)
}

type flushWriter struct{ w http.ResponseWriter }

func (f flushWriter) Write(p []byte) (int, error) {
	n, err := f.w.Write(p)
	if err != nil {
		return n, err
	}
	return n, http.NewResponseController(f.w).Flush()
}
