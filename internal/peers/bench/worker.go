package main

import (
	"bufio"
	"context"
	"encoding/json"
	"fmt"
	"os"
	"os/signal"
	"slices"
	"sync"
	"time"
)

// workerFlag starts this program as a worker. The next argument is the task in JSON.
const workerFlag = "-worker"

// A task describes the work of one worker process.
type task struct {
	Peer   string
	Redis  string
	TTL    time.Duration
	Pool   int    // value for setup.pool
	NoLoop bool   // value for setup.noLoop
	Load   string // a key of loads, or httpLoad
	Name   string // prefix of the keys

	Goroutines int
	Hold       time.Duration // how long each lock is held
	Time       time.Duration // duration of the load, or of each wait in a crowd
	Timeout    time.Duration // extra time for calls that still wait after Time
}

// A message is a value that a worker writes to its standard output. From its standard input, the
// worker reads the instruction "go".
type message struct {
	Kind   string // "ready" or "report"
	Report report `json:"Report,omitzero"`
}

type report struct {
	Addr string // address of the HTTP server

	Holds       []hold
	FailedWaits []int64 // how long each failed call of Lock waited, in ns
	Failures    int     // number of failed calls of Lock and unlock
	Failure     string  // error message of one failed call
	Sent        int64

	Took time.Duration // time until all calls of Lock had returned
}

var loads = map[string]func(*worker){
	"contend": (*worker).contend,
	"crowd":   (*worker).crowd,
}

type worker struct {
	task
	locker       locker
	counter      commandCounter
	instructions chan string
	out          *json.Encoder

	mu     sync.Mutex
	report report
}

// work runs a task and does not return. The process exits when its standard input is closed,
// either by the benchmark or because the benchmark has died.
func work(raw string) {
	signal.Ignore(os.Interrupt) // Ctrl-C reaches all processes, but the benchmark stops its workers
	w := &worker{instructions: make(chan string, 8), out: json.NewEncoder(os.Stdout)}
	go func() {
		for in := bufio.NewScanner(os.Stdin); in.Scan(); {
			w.instructions <- in.Text()
		}
		os.Exit(0)
	}()
	if err := w.run(raw); err != nil {
		fmt.Fprintln(os.Stderr, "bench: worker:", err)
		os.Exit(1)
	}
	select {}
}

func (w *worker) run(raw string) error {
	if err := json.Unmarshal([]byte(raw), &w.task); err != nil {
		return err
	}
	if w.Load == httpLoad {
		return w.serveHTTP()
	}
	if err := w.open(); err != nil {
		return err
	}
	w.notify("ready")
	loads[w.Load](w)
	return w.out.Encode(message{"report", w.report})
}

func (w *worker) setup() setup { return setup{w.Redis, w.TTL, w.Pool, w.NoLoop, &w.counter} }

// open creates the locker and locks once in each goroutine, to open the connections and load the
// scripts. It ignores errors of Lock, because the load reports them later.
func (w *worker) open() error {
	all := append(slices.Clone(peers), limit)
	p := all[slices.IndexFunc(all, func(p peer) bool { return p.name == w.Peer })]
	var err error
	if w.locker, err = p.open(w.setup()); err != nil {
		return err
	}
	ctx, cancel := context.WithTimeout(context.Background(), w.Timeout)
	defer cancel()
	var warm sync.WaitGroup
	for g := range w.Goroutines {
		warm.Go(func() {
			if unlock, err := w.locker.Lock(ctx, fmt.Sprintf("%s:warm:%d:%d", w.Name, os.Getpid(), g)); err == nil {
				_ = unlock()
			}
		})
	}
	warm.Wait()
	return nil
}

func (w *worker) notify(kind string) { _ = w.out.Encode(message{Kind: kind}) }

// lock holds the key for the Hold of the task. It reports whether it acquired the key.
func (w *worker) lock(ctx context.Context) bool {
	t, err := w.acquire(ctx)
	if err != nil {
		w.fail(err)
		return false
	}
	time.Sleep(w.Hold)
	w.release(t)
	return true
}

// A heldKey is a key that the worker holds.
type heldKey struct {
	hold   hold
	unlock func() error
}

// acquire locks the key. The caller decides whether an error counts as a failure.
func (w *worker) acquire(ctx context.Context) (heldKey, error) {
	h := hold{Requested: time.Now().UnixNano()}
	unlock, err := w.locker.Lock(ctx, w.Name+":key")
	h.From = time.Now().UnixNano()
	if err != nil {
		w.mu.Lock()
		defer w.mu.Unlock()
		w.report.FailedWaits = append(w.report.FailedWaits, h.From-h.Requested)
	}
	return heldKey{h, unlock}, err
}

// release unlocks a key and records the hold.
func (w *worker) release(t heldKey) {
	t.hold.To = time.Now().UnixNano()
	err := t.unlock()
	t.hold.Released = time.Now().UnixNano()
	if err != nil {
		w.fail(err)
	}
	w.mu.Lock()
	defer w.mu.Unlock()
	w.report.Holds = append(w.report.Holds, t.hold)
}

func (w *worker) fail(err error) {
	w.mu.Lock()
	defer w.mu.Unlock()
	w.report.Failures++
	w.report.Failure = err.Error()
}
