// Command chaos tests the guarantees of reqlock under random faults. It starts a
// back end and three pods on loopback, sends requests, injects one fault after
// another, and checks the recorded history. Run it with scripts/chaos; see
// docs/reference/guarantees.md.
//
// The exit status is 1 after a violation, and 2 if the run could not be completed.
package main

import (
	"cmp"
	"context"
	"flag"
	"fmt"
	"maps"
	"math/rand/v2"
	"os"
	"os/signal"
	"slices"
	"strings"
	"syscall"
	"time"

	"github.com/reqlock/reqlock/internal/e2e/chaos/check"
)

var (
	backendNames = strings.Join(slices.Sorted(maps.Keys(backends)), ", ")
	defects      = []string{"exclusion", "fence", "fingerprint", "record", "result", "outcome", "transport", "shard", "slots", "slot-ttl"}
)

type options struct {
	setup
	defect   string
	fault    string
	duration time.Duration
	seed     uint64
	keep     bool
}

func main() {
	var o options
	flag.CommandLine = flag.NewFlagSet("scripts/chaos", flag.ExitOnError)
	flag.StringVar(&o.backend, "backend", "redis", "back end: "+backendNames)
	flag.StringVar(&o.locker, "locker", "", "Locker on a Redis back end: redislock (default), redsynclock")
	flag.StringVar(&o.defect, "break", "", "deliberate defect that the checks must find: "+strings.Join(defects, ", "))
	flag.StringVar(&o.fault, "fault", "", "text that the name of each fault must contain")
	flag.DurationVar(&o.duration, "d", time.Minute, "time during which new faults start")
	flag.Uint64Var(&o.seed, "seed", 0, "seed of the faults and requests (default random)")
	flag.BoolVar(&o.keep, "keep", false, "save the history and the logs even without a violation")
	flag.Parse()
	if err := o.validate(flag.Args()); err != nil {
		fmt.Fprintln(os.Stderr, "chaos:", err)
		os.Exit(2)
	}
	o.locker = cmp.Or(o.locker, backends[o.backend].lockers[0])
	if o.seed == 0 {
		o.seed = 1 + rand.Uint64N(1e9)
	}
	os.Exit(run(o))
}

func (o options) validate(arguments []string) error {
	switch {
	case len(arguments) > 0:
		return fmt.Errorf("unexpected argument %q: see -h", arguments[0])
	case backends[o.backend].start == nil:
		return fmt.Errorf("-backend %q: must be one of %s", o.backend, backendNames)
	case o.locker != "" && !slices.Contains(backends[o.backend].lockers, o.locker):
		return fmt.Errorf("-locker %q: the back end %s has no such Locker", o.locker, o.backend)
	case o.defect != "" && !slices.Contains(defects, o.defect):
		return fmt.Errorf("-break %q: must be one of %s", o.defect, strings.Join(defects, ", "))
	case o.duration < 5*time.Second:
		return fmt.Errorf("-d %v: must be at least 5s", o.duration)
	}
	return nil
}

func run(o options) (status int) {
	// The first signal ends the run after the current fault, and the second ends it immediately.
	ctx, stop := signal.NotifyContext(context.Background(), os.Interrupt, syscall.SIGTERM)
	context.AfterFunc(ctx, stop)
	t := &console{ctx: ctx}
	defer t.cleanUp()

	t.Logf("back end %s, %v, seed %d", o.setup, o.duration, o.seed)
	h := startHarness(t, o)
	recorded := h.record(o)
	if t.Failed() {
		t.FailNow()
	}
	results := check.All(recorded)
	printSummary(recorded, results)

	failed := check.Failed(results)
	if len(failed) > 0 || o.keep {
		if dir, err := h.save(recorded); err != nil {
			t.Logf("cannot save the history: %v", err)
		} else {
			t.Logf("The history and the logs are in %s", dir)
		}
	}
	if len(failed) == 0 {
		t.Logf("OK: no violation on %s with seed %d", o.setup, o.seed)
		return 0
	}
	t.Logf("VIOLATION of %s on %s with seed %d", strings.Join(failed, ", "), o.setup, o.seed)
	return 1
}
