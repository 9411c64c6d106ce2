package locktest_test

import (
	"context"
	"os"
	"os/exec"
	"strings"
	"sync"
	"testing"

	"github.com/stretchr/testify/assert"
	"github.com/stretchr/testify/require"
	"go.uber.org/goleak"

	"github.com/reqlock/reqlock/internal/base"
	"github.com/reqlock/reqlock/middleware/locktest"
)

func TestMain(m *testing.M) {
	if faultOfThisProcess() != "" {
		os.Exit(m.Run())
	}
	goleak.VerifyTestMain(m)
}

const faultVariable = "LOCKTEST_FAULT"

func faultOfThisProcess() string { return os.Getenv(faultVariable) }

// faults pairs each fault with a case of the suite that must detect it.
var faults = []struct{ fault, detectedBy string }{
	{"a held key is granted again", "holders of a key never overlap"},
	{"processes do not share the backend", "holders in two processes never overlap"},
	{"one lock for all keys", "different keys do not wait for each other"},
	{"never renews", "a lease outlives its TTL"},
	{"never renews", "a lease outlives its TTL for another process"},
	{"keys are cut to 16 bits", "thousands of keys"},
	{"keys are made valid UTF-8", "any bytes are a key of their own"},
	{"an empty key is accepted", "an empty key is refused"},
	{"options are not checked", "bad options are refused"},

	{"a try waits", "a try is answered at once"},
	{"a try waits", "a try is answered at once by another process"},
	{"a held key is granted again", "of many tries at once one wins"},
	{"processes do not share the backend", "of many tries in two processes at once one wins"},
	{"a try waits", "a try neither queues nor overtakes"},
	{"a try overtakes", "a try neither queues nor overtakes"},
	{"a wait takes too long", "a wait ends in time"},
	{"a wait takes too long", "a wait for another process ends in time"},
	{"a wait is capped by the TTL", "a wait may be longer than the TTL"},
	{"a wait is capped by the TTL", "a wait for another process may be longer than the TTL"},
	{"the newest waiter is served first", "waiters are served in order of arrival"},
	{"MaxQueue is ignored", "a full queue is told at once"},

	{"a done context gives ErrBusy", "a done context is not busy"},
	{"the cause of the context is dropped", "a done context is not busy"},
	{"a cancelled waiter gets ErrBusy", "a waiter that is cancelled leaves at once"},
	{"a cancelled waiter stays in the queue", "a waiter that is cancelled leaves at once"},
	{"polling ignores the context", "a waiter for another process that is cancelled leaves at once"},
	{"a cancelled waiter gets ErrBusy", "a deadline ends the wait"},
	{"a cancelled acquire stays held", "a cancel at any moment leaves nothing held"},
	{"a waiter cancelled during the hand-off stays first", "a cancel as the turn comes loses no turn"},
	{"a cancelled acquire stays held", "a cancel as another process releases loses no turn"},
	{"a try uses the context of the previous try", "a try that is cancelled harms no other"},

	{"the lease is not in its context", "the lease is found in its context"},
	{"the lease context has no parent", "the context is a child"},
	{"the lease context has no parent", "the end of the parent passes through"},
	{"cancelling the parent releases the key", "the end of the parent passes through"},
	{"release does not end the context", "release ends the context and frees the key"},
	{"a second release frees the next holder's key", "release twice is release once"},
	{"each release wakes a waiter", "release by many is release once"},
	{"release fails with a done context", "release with a done context"},
	{"fences repeat", "fences rise"},
	{"fences are counted in the process", "fences rise across processes"},
	{"fences restart after a loss", "fences rise across loss"},
	{"renewal is not stopped", "nothing is left running"},

	{"renewal reacquires a lost lease", "a lost lease ends its context"},
	{"a lost lease blocks the local queue", "a lost lease is free for the next"},
	{"release of a lost lease returns nil", "release tells that the lease ran out"},
	{"ErrExpired becomes ErrStolen", "release tells that the lease ran out"},
	{"ErrStolen becomes ErrExpired", "release tells that the lease was stolen"},
	{"release deletes the lock of another holder", "release tells that the lease was stolen"},
	{"a stolen lease continues", "a stolen lease ends its context"},

	{"an interrupt never arrives", "an interrupt ends the context and nothing else"},
	{"an interrupt frees the key", "an interrupt ends the context and nothing else"},
	{"an interrupt stays in its process", "an interrupt reaches another process"},
	{"an interrupt of a free key returns true", "an interrupt of a free key does nothing"},
	{"an interrupt ends the waits", "an interrupt spares those who wait"},
	{"an interrupt affects later holders", "an interrupt by another process spares the next holder"},

	{"Options.Interrupt is ignored", "a wait that interrupts ends the holder and not its lease"},
	{"Options.Interrupt frees the key", "a wait that interrupts ends the holder and not its lease"},
	{"Options.Interrupt stays in its process", "a wait that interrupts reaches another process"},
	{"Options.Interrupt frees the key", "a wait that interrupts reaches another process"},
	{"Options.Interrupt affects only the first holder", "a wait that interrupts ends the next holder as well"},
	{"Options.Interrupt affects only the first holder", "a wait that interrupts ends the next holder in another process as well"},
	{"Options.Interrupt affects its own lease", "a wait that interrupts spares its own lease and those behind"},
	{"an interrupt affects later holders", "a wait that interrupts spares its own lease and those behind"},
	{"a holder with equal Work is interrupted", "a wait that interrupts spares whoever does the same"},
	{"a holder with equal Work is interrupted", "a wait that interrupts spares whoever does the same in another process"},
	{"Options.Interrupt outlives its wait", "a wait that interrupted and is given up spares the next holder"},
	{"Options.Interrupt outlives its wait", "a wait that interrupted and is given up spares the next holder in another process"},
	{"a try interrupts", "a try interrupts nobody"},

	{"Work is ignored", "who holds the key for the same work is told of"},
	{"SameError.Run changes", "who holds the key for the same work is told of"},
	{"SameError is late for a call with Wait", "who holds the key for the same work is told of"},
	{"a call stays queued after SameError", "who holds the key for the same work is told of"},
	{"processes do not share the backend", "who holds the key for the same work in another process is told of"},
	{"the Work of waiters is ignored", "who waits for the same work is told of"},
	{"processes do not share the backend", "who waits for the same work in another process is told of"},
	{"comparing Work and queueing are not atomic", "of many for the same work one gets the key"},
	{"comparing Work and queueing are not atomic", "of many for the same work in two processes one gets the key"},
	{"different Work counts as equal", "who has other work or none is not told of"},
	{"empty Work counts as equal", "who has other work or none is not told of"},
	{"Except is ignored", "a run that is excepted is waited for"},
	{"Except exempts all runs", "a run that is excepted is waited for"},
	{"Except is ignored", "a run that is excepted is waited for in another process"},
	{"Work outlives its lease", "work that is over is not told of"},
	{"Work outlives its wait", "work that is over is not told of"},
	{"Work outlives its lease", "work that is over is not told of in another process"},

	{"an outage gives ErrBusy", "a backend that is away is not busy"},
	{"a call waits until an outage ends", "a backend that is away is not busy"},
	{"a call hangs during an outage", "a backend that is away does not hold up a cancelled caller"},
	{"only the first waiter gets a failure", "a backend that goes away ends the wait"},
	{"a lease outlives an outage", "a backend that is away ends the lease"},
	{"a failed release is not retried", "a release while the backend is away is made up for"},
}

// Every case of the suite must fail for at least one faulty Locker.
func TestSuiteDetectsEachFault(t *testing.T) {
	t.Parallel()
	results := make([]result, len(faults))
	var wg sync.WaitGroup
	running := make(chan struct{}, 12) // they mostly wait
	for i, f := range faults {
		wg.Go(func() {
			running <- struct{}{}
			defer func() { <-running }()
			results[i] = runSuite(t.Context(), f.fault, f.detectedBy)
		})
	}
	wg.Wait()

	covered := make(map[string]bool)
	for i, f := range faults {
		covered[f.detectedBy] = true
		t.Run(f.fault+" – "+f.detectedBy, func(t *testing.T) {
			out, err := results[i].out, results[i].err
			_, failed := base.As[*exec.ExitError](err)
			require.True(t, failed, "the case did not fail: %v\n%s", err, out)
			assert.Contains(t, out, "--- FAIL: TestSuite/"+subtest(f.detectedBy))
			assert.NotContains(t, out, "panic:")
		})
	}
	for _, name := range locktest.CaseNames() {
		assert.True(t, covered[name], "no fault shows that %q can fail", name)
	}
}

func TestSuiteAcceptsALockerWithoutFences(t *testing.T) {
	t.Parallel()
	for _, name := range []string{"fences rise", "fences rise across processes", "fences rise across loss"} {
		r := runSuite(t.Context(), "there are no fences", name)
		require.NoError(t, r.err, r.out)
		require.Contains(t, r.out, "--- PASS: TestSuite/"+subtest(name))
	}
}

func TestLocalWorkSkipsOnlyCasesThatCompareWorkAcrossProcesses(t *testing.T) {
	t.Parallel()
	for _, tt := range []struct {
		name    string
		applies bool
	}{
		{"who holds the key for the same work is told of", true},
		{"who holds the key for the same work in another process is told of", false},
		{"of many for the same work in two processes one gets the key", false},
		{"work that is over is not told of in another process", true},
		{"a wait that interrupts reaches another process", true},
	} {
		r := runSuite(t.Context(), workIsLocal, tt.name)
		require.NoError(t, r.err, r.out)
		require.Equal(t, tt.applies, strings.Contains(r.out, "--- PASS: TestSuite/"+subtest(tt.name)), tt.name)
	}
}

type result struct {
	out string
	err error
}

// runSuite runs one case for a faulty toy. It uses a child process, because a failing subtest
// would also fail its parents.
func runSuite(ctx context.Context, fault, name string) result {
	cmd := exec.CommandContext(ctx, os.Args[0], "-test.v", "-test.timeout=2m", "-test.run=^TestSuite$/^"+subtest(name)+"$")
	cmd.Env = append(os.Environ(), faultVariable+"="+fault)
	out, err := cmd.CombinedOutput()
	return result{string(out), err}
}

func subtest(name string) string { return strings.ReplaceAll(name, " ", "_") }
