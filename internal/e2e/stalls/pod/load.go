package main

import (
	"io"
	"net/http"
	"runtime"
	"time"
)

// streams controls the handlers of /hold. Each of its controls works once.
type streams struct {
	backlog, finished chan struct{}
	backlogEnd        time.Time // set before backlog is closed
}

func newStreams() *streams {
	return &streams{backlog: make(chan struct{}), finished: make(chan struct{})}
}

func (s *streams) startBacklog(_ http.ResponseWriter, r *http.Request) {
	s.backlogEnd = time.Now().Add(duration(r, "for"))
	close(s.backlog)
}

func (s *streams) finish(http.ResponseWriter, *http.Request) { close(s.finished) }

func (s *streams) hold(w http.ResponseWriter, r *http.Request) {
	w.Header().Set("Content-Type", "text/event-stream")
	_, _ = io.WriteString(w, "data: first\n\n")
	_ = http.NewResponseController(w).Flush()
	select {
	case <-s.backlog: // Like a relay that has fallen behind, the handler never blocks.
		for time.Now().Before(s.backlogEnd) && r.Context().Err() == nil {
			occupyProcessor(500 * time.Microsecond)
			_, _ = io.WriteString(w, "data: next\n\n")
		}
	case <-s.finished:
	case <-r.Context().Done():
	}
	if r.Context().Err() == nil {
		_, _ = io.WriteString(w, "data: [DONE]\n\n")
	}
}

// delayGoroutines starts goroutines that occupy the processor one after another. Each of them stops
// early if the round has lasted long enough, so a busy machine does not increase the delay.
func delayGoroutines(_ http.ResponseWriter, r *http.Request) {
	const slice = 8 * time.Millisecond // The scheduler preempts a goroutine after 10 ms.
	delay, end := duration(r, "delay"), time.Now().Add(duration(r, "for"))
	for range delay / slice {
		go func() {
			for previous := time.Now(); previous.Before(end); runtime.Gosched() {
				occupyProcessor(min(slice, delay-time.Since(previous)))
				previous = time.Now()
			}
		}()
	}
}

func duration(r *http.Request, name string) time.Duration {
	d, err := time.ParseDuration(r.FormValue(name))
	if err != nil {
		panic(err)
	}
	return d
}
