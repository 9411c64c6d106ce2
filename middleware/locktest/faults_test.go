package locktest_test

import (
	"context"
	"errors"
	"os"
	"os/exec"
	"strings"
	"testing"
	"testing/synctest"
	"time"

	"github.com/stretchr/testify/assert"
	"github.com/stretchr/testify/require"

	"github.com/reqlock/reqlock/internal/testkit/guardtest"
	"github.com/reqlock/reqlock/middleware/locktest"
)

const (
	faultVariable = "LOCKTEST_FAULT"
	caseFailed    = 3 // the exit code of a child process whose case has failed; a panic gives 2
)

// TestSuite checks that a toy without a fault passes. runSuite runs TestSuite in a child process
// with a faulty toy.
func TestSuite(t *testing.T) {
	fault := os.Getenv(faultVariable)
	guardtest.ConformanceInBubbles(t, synctest.Test, func(t *testing.T) locktest.Fixture {
		t.Cleanup(func() {
			if fault != "" && t.Failed() {
				os.Exit(caseFailed) // The bubble would wait for the goroutines of the aborted case.
			}
			time.Sleep(time.Second) // The toy's background releases must end.
		})
		return newToys(t.Context(), fault)
	})
}

// faults pairs each fault with a case of the suite that must detect it.
var faults = []struct{ fault, detectedBy string }{
	{"a held key is granted again", "holders of a key never overlap"},
	{"processes do not share the backend", "holders in two processes never overlap"},
	{"one lock for all keys", "different keys do not wait for each other"},
	{"never renews", "a lease is renewed beyond its TTL"},
	{"never renews", "a renewed lease excludes another process"},
	{"keys are cut to 16 bits", "thousands of keys can be held concurrently"},
	{"keys are made valid UTF-8", "keys that differ in any byte are separate locks"},
	{"an empty key is accepted", "an empty key is rejected"},
	{"options are not checked", "invalid options are rejected"},

	{"a try waits", "a call without Wait returns immediately"},
	{"a try waits", "a call without Wait returns immediately if another process holds the key"},
	{"a held key is granted again", "one of many concurrent calls without Wait succeeds"},
	{"processes do not share the backend", "one of many concurrent calls without Wait in two processes succeeds"},
	{"a try waits", "a call without Wait neither queues nor overtakes"},
	{"a try overtakes", "a call without Wait neither queues nor overtakes"},
	{"a wait takes too long", "a wait ends after Wait"},
	{"a wait takes too long", "a wait for another process ends after Wait"},
	{"a wait is capped by the TTL", "a wait can be longer than the TTL"},
	{"a wait is capped by the TTL", "a wait for another process can be longer than the TTL"},
	{"the newest waiter is served first", "waiters get the key in order of arrival"},
	{"MaxQueue is ignored", "a full queue returns ErrQueueFull immediately"},

	{"a done context gives ErrBusy", "a cancelled context returns its cause"},
	{"the cause of the context is dropped", "a cancelled context returns its cause"},
	{"a cancelled waiter gets ErrBusy", "a cancelled waiter leaves the queue immediately"},
	{"a cancelled waiter stays in the queue", "a cancelled waiter leaves the queue immediately"},
	{"polling ignores the context", "a cancelled waiter for another process returns immediately"},
	{"a cancelled waiter gets ErrBusy", "a deadline ends the wait"},
	{"a cancelled acquire stays held", "a cancelled call never leaves the key held"},
	{"a waiter cancelled during the hand-off stays first", "a cancellation during a hand-off does not block the next waiter"},
	{"a cancelled acquire stays held", "a cancellation during a release by another process leaves the key free"},
	{"a try uses the context of the previous try", "a cancelled call does not fail concurrent calls"},

	{"the lease is not in its context", "the context of a lease contains the lease"},
	{"the lease context has no parent", "the context of a lease has the values and deadline of its parent"},
	{"the lease context has no parent", "cancelling the parent cancels the context and keeps the key"},
	{"cancelling the parent releases the key", "cancelling the parent cancels the context and keeps the key"},
	{"release does not end the context", "Release cancels the context and frees the key"},
	{"a second release frees the next holder's key", "a second Release has no effect"},
	{"each release wakes a waiter", "concurrent calls of Release free the key once"},
	{"release fails with a done context", "Release works with a cancelled context"},
	{"fences repeat", "fences increase"},
	{"fences are counted in the process", "fences increase across processes"},
	{"fences restart after a loss", "fences increase after a lost lease"},
	{"renewal is not stopped", "no goroutine leaks"},

	{"renewal reacquires a lost lease", "the context of a lost lease is cancelled"},
	{"a lost lease blocks the local queue", "the key of a lost lease is free before Release"},
	{"release of a lost lease returns nil", "Release returns ErrExpired for an expired lease"},
	{"ErrExpired becomes ErrStolen", "Release returns ErrExpired for an expired lease"},
	{"ErrStolen becomes ErrExpired", "Release returns ErrStolen if the key has another holder"},
	{"release deletes the lock of another holder", "Release returns ErrStolen if the key has another holder"},
	{"a stolen lease continues", "the context of a stolen lease is cancelled"},

	{"an interrupt never arrives", "Interrupt cancels the context and keeps the key"},
	{"an interrupt frees the key", "Interrupt cancels the context and keeps the key"},
	{"an interrupt stays in its process", "Interrupt reaches another process"},
	{"an interrupt of a free key returns true", "Interrupt of a free key does nothing"},
	{"an interrupt ends the waits", "Interrupt does not affect waiters"},
	{"an interrupt affects later holders", "Interrupt from another process does not affect the next holder"},

	{"Options.Interrupt is ignored", "an interrupting call cancels the holder and waits for its Release"},
	{"Options.Interrupt frees the key", "an interrupting call cancels the holder and waits for its Release"},
	{"Options.Interrupt stays in its process", "an interrupting call reaches another process"},
	{"Options.Interrupt frees the key", "an interrupting call reaches another process"},
	{"Options.Interrupt affects only the first holder", "an interrupting call also cancels the next holder"},
	{"Options.Interrupt affects only the first holder", "an interrupting call also cancels the next holder in another process"},
	{"Options.Interrupt affects its own lease", "an interrupting call does not cancel its own lease or later ones"},
	{"an interrupt affects later holders", "an interrupting call does not cancel its own lease or later ones"},
	{"a holder with equal Work is interrupted", "an interrupting call does not cancel equal Work"},
	{"a holder with equal Work is interrupted", "an interrupting call does not cancel equal Work in another process"},
	{"Options.Interrupt outlives its wait", "an abandoned interrupting call does not cancel the next holder"},
	{"Options.Interrupt outlives its wait", "an abandoned interrupting call does not cancel the next holder in another process"},
	{"a try interrupts", "a call without Wait does not interrupt"},

	{"Work is ignored", "a holder with equal Work causes a SameError"},
	{"SameError.Run changes", "a holder with equal Work causes a SameError"},
	{"SameError is late for a call with Wait", "a holder with equal Work causes a SameError"},
	{"a call stays queued after SameError", "a holder with equal Work causes a SameError"},
	{"processes do not share the backend", "a holder with equal Work in another process causes a SameError"},
	{"the Work of waiters is ignored", "a waiter with equal Work causes a SameError"},
	{"processes do not share the backend", "a waiter with equal Work in another process causes a SameError"},
	{"comparing Work and queueing are not atomic", "one of many calls with equal Work gets the key"},
	{"comparing Work and queueing are not atomic", "one of many calls with equal Work in two processes gets the key"},
	{"different Work counts as equal", "different or empty Work causes no SameError"},
	{"empty Work counts as equal", "different or empty Work causes no SameError"},
	{"Except is ignored", "a call waits behind a run in Except"},
	{"Except exempts all runs", "a call waits behind a run in Except"},
	{"Except is ignored", "a call waits behind a run in Except in another process"},
	{"Work outlives its lease", "finished Work causes no SameError"},
	{"Work outlives its wait", "finished Work causes no SameError"},
	{"Work outlives its lease", "finished Work in another process causes no SameError"},

	{"an outage gives ErrBusy", "an outage returns ErrUnavailable"},
	{"a call waits until an outage ends", "an outage returns ErrUnavailable"},
	{"a call hangs during an outage", "an outage does not block a cancelled call"},
	{"only the first waiter gets a failure", "an outage ends all waits"},
	{"a lease outlives an outage", "an outage ends the lease after its TTL"},
	{"a failed release is not retried", "a failed Release is repeated after the outage"},
}

// Every case of the suite must fail for at least one faulty Locker.
func TestSuiteDetectsEachFault(t *testing.T) {
	t.Parallel()

	covered := make(map[string]bool)
	for _, f := range faults {
		covered[f.detectedBy] = true
		t.Run(f.fault+" – "+f.detectedBy, func(t *testing.T) {
			t.Parallel()
			r := runSuite(t.Context(), f.fault, f.detectedBy)
			exit, failed := errors.AsType[*exec.ExitError](r.err)
			require.True(t, failed, "the case did not fail: %v\n%s", r.err, r.out)
			assert.Equal(t, caseFailed, exit.ExitCode(), r.out)
		})
	}

	for _, name := range locktest.CaseNames() {
		assert.True(t, covered[name], "no fault shows that %q can fail", name)
	}
}

func TestSuiteAcceptsALockerWithoutFences(t *testing.T) {
	t.Parallel()
	for _, name := range []string{"fences increase", "fences increase across processes", "fences increase after a lost lease"} {
		r := runSuite(t.Context(), "there are no fences", name)
		require.NoError(t, r.err, r.out)
		require.Contains(t, r.out, "--- PASS: TestSuite/"+subtest(name))
	}
}

// poolGrows selects a toy that opens a limited number of connections on demand. It is not a fault.
const poolGrows = "the connection pool grows"

func TestSuiteAcceptsALockerWhosePoolGrows(t *testing.T) {
	t.Parallel()
	const name = "no goroutine leaks"
	r := runSuite(t.Context(), poolGrows, name)
	require.NoError(t, r.err, r.out)
	require.Contains(t, r.out, "--- PASS: TestSuite/"+subtest(name))
}

func TestLocalWorkSkipsOnlyCasesThatCompareWorkAcrossProcesses(t *testing.T) {
	t.Parallel()

	for _, tt := range []struct {
		name    string
		applies bool
	}{
		{"a holder with equal Work causes a SameError", true},
		{"a holder with equal Work in another process causes a SameError", false},
		{"one of many calls with equal Work in two processes gets the key", false},
		{"finished Work in another process causes no SameError", true},
		{"an interrupting call reaches another process", true},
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
