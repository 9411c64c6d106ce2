package main

import (
	"encoding/json"
	"errors"
	"fmt"
	"math/rand/v2"
	"net/http"
	"net/http/httptest"
	"os"
	"path/filepath"
	"slices"
	"strings"
	"testing"
	"time"

	"github.com/reqlock/reqlock/internal/e2e/chaos/history"
)

// A harness is the running system: a back end, the pods and the register.
type harness struct {
	t         testing.TB
	backend   backend
	config    history.PodConfig
	pods      []*pod
	workloads []workload
	journal   *history.JournalReader
	register  *register
}

func startHarness(t testing.TB, o options) *harness {
	journal, err := os.Create(filepath.Join(t.TempDir(), "journal"))
	if err != nil {
		t.Fatal(err)
	}
	t.Cleanup(func() { _ = journal.Close() })
	h := &harness{
		t: t, backend: backends[o.backend].start(t, o.setup),
		journal: history.NewJournalReader(journal), register: &register{pending: make(map[string]history.Swap)},
	}
	server := httptest.NewServer(h.register)
	t.Cleanup(server.Close)
	provider := httptest.NewServer(http.HandlerFunc(complete))
	t.Cleanup(provider.Close)

	config := h.backend.config
	config.Backend, config.Break, config.Journal, config.Register = o.backend, o.defect, journal.Name(), server.URL
	config.Locker = o.locker
	config.Provider = provider.URL
	h.config = config
	h.workloads = slices.DeleteFunc(slices.Clone(workloads), func(w workload) bool { return !config.Supports(w.route) })
	for config.Index = range podCount {
		h.pods = append(h.pods, startPod(t, config, h.backend.servers))
	}
	return h
}

// complete plays a model provider. Every call costs one prompt token.
func complete(w http.ResponseWriter, _ *http.Request) {
	w.Header().Set("Content-Type", "application/json")
	fmt.Fprint(w, `{"object":"chat.completion","choices":[{"message":{"content":"hi"},"finish_reason":"stop"}],`+
		`"usage":{"prompt_tokens":1,"completion_tokens":1,"total_tokens":2}}`)
}

// record runs the load and the faults, and returns what happened.
func (h *harness) record(o options) *history.History {
	load := startLoad(h.pods, h.workloads, o.seed)
	defer load.stop()
	stalls := watchStalls()
	if stuck := h.awaitService(30 * time.Second); stuck != nil {
		h.t.Fatalf("no service before the first fault: %q", stuck)
	}
	var (
		random   = rand.New(rand.NewPCG(o.seed, 0))
		kinds    = append(podFaults(load, h.config), h.backend.faults...)
		order    []int // every kind occurs once before any kind repeats
		injected []history.Fault
		results  = &audit{load: load, audited: make(map[string]bool)}
	)
	if h.backend.loadFaults != nil {
		kinds = append(kinds, h.backend.loadFaults(load)...)
	}
	kinds = slices.DeleteFunc(kinds, func(f fault) bool { return !strings.Contains(f.name, o.fault) })
	if len(kinds) == 0 {
		h.t.Fatalf("-fault %q: no fault of %s has such a name", o.fault, o.backend)
	}
	if h.config.Supports(history.LongSlots) && o.fault == "" {
		injected = append(injected, h.killSlotHolder())
	}
	for start := time.Now(); time.Since(start) < o.duration && h.t.Context().Err() == nil; order = order[1:] {
		if len(order) == 0 {
			order = random.Perm(len(kinds))
		}
		time.Sleep(between(random, history.TTL/4, history.TTL/2))
		f := h.inject(kinds[order[0]], random)
		injected = append(injected, f)
		h.t.Logf("%s %4.0fs %7d requests  %-34s lasted %.1fs, recovery %.1fs", time.Now().Format(time.TimeOnly),
			time.Since(start).Seconds(), len(load.recorded()), f.Name, (f.To - f.From).Seconds(), f.Recovery.Seconds())
		results.retryNew()
	}
	load.stop()
	results.retryNew()
	for i, p := range h.pods {
		if p.Kill(); p.crashed() {
			h.t.Fatalf("pod %d panicked", i)
		}
	}
	recorded := &history.History{Runs: h.runs(), Responses: load.recorded(), Retries: results.retries, Swaps: h.register.completed(), Faults: injected, Stalls: stalls()}
	recorded.Unfenced = !h.config.HasFences()
	if h.backend.commits != nil {
		recorded.Committed, recorded.LostCommits = h.backend.commits()
	}
	return recorded
}

func (h *harness) inject(kind fault, random *rand.Rand) history.Fault {
	f := history.Fault{Name: kind.name, MayLose: kind.mayLose, Throttled: kind.name == throttleFault}
	f.From = history.Now()
	kind.inject(random)
	f.To = history.Now()
	if shards := h.backend.shards; shards != nil {
		f.Shards, *shards = *shards, history.Shards{}
	}
	for i, p := range h.pods {
		if p.killed >= f.From {
			f.KilledPods = append(f.KilledPods, i)
		}
		if p.shutDown >= f.From {
			f.ShutDownPods = append(f.ShutDownPods, i)
		}
	}

	f.Stuck = h.awaitService(h.backend.recovery + kind.pause)
	f.Recovery = history.Now() - f.To
	if kind.cleanUp != nil {
		kind.cleanUp()
	}
	return f
}

func (h *harness) runs() []*history.Run {
	if err := h.journal.Update(); err != nil {
		h.t.Fatal(err)
	}
	return h.journal.Runs
}

// save writes the history and the logs of the pods to a new directory.
func (h *harness) save(recorded *history.History) (dir string, err error) {
	data, err := json.Marshal(recorded)
	if err != nil {
		return "", err
	}
	if dir, err = os.MkdirTemp("", "reqlock-chaos-"); err != nil {
		return "", err
	}
	err = os.WriteFile(filepath.Join(dir, "history.json"), data, 0o600)
	for i, p := range h.pods {
		err = errors.Join(err, os.WriteFile(filepath.Join(dir, fmt.Sprintf("pod%d.log", i)), []byte(p.Output()), 0o600))
	}
	return dir, err
}
