//go:build full && !premerge

package pace_test

import (
	"fmt"
	"os"
	"os/exec"
	"runtime"
	"slices"
	"strconv"
	"strings"
	"testing"
	"testing/synctest"
	"time"

	"github.com/redis/go-redis/v9"
	"github.com/stretchr/testify/assert"
	"github.com/stretchr/testify/require"

	"github.com/reqlock/reqlock/internal/testkit"
	"github.com/reqlock/reqlock/internal/testkit/bubble"
	"github.com/reqlock/reqlock/internal/testkit/proctest"
	"github.com/reqlock/reqlock/internal/testkit/redistest"
	"github.com/reqlock/reqlock/middleware/lock"
	"github.com/reqlock/reqlock/middleware/pace"
)

// jobVariable makes the test binary run a job. Its value is the calls per minute, the kind of Locker
// and the addresses of Redis.
const jobVariable = "REQLOCK_PACED_JOB"

func openPod(t *testing.T, callsPerMinute int64, kind string, addrs []string) *pod {
	client := redis.NewUniversalClient(&redis.UniversalOptions{Addrs: addrs})
	t.Cleanup(func() { _ = client.Close() })
	return newPod(t, openLocker(t, kind, client), pace.Config{Name: fmt.Sprint(callsPerMinute), CallsPerMinute: callsPerMinute})
}

// startJob starts a process with four workers, and returns after its first call.
func startJob(t *testing.T, callsPerMinute int64, kind string, addrs []string) *proctest.Process {
	test, _, _ := strings.Cut(t.Name(), "/")
	cmd := exec.Command(os.Args[0], "-test.run=^"+test+"$")
	cmd.Env = append(os.Environ(), fmt.Sprintf("%s=%d %s %s", jobVariable, callsPerMinute, kind, strings.Join(addrs, " ")))

	job := proctest.Start(t, cmd)
	job.WaitFor("sent")
	return job
}

// runJob prints the time of each call, until the process is killed.
func runJob(t *testing.T, args []string) {
	callsPerMinute, err := strconv.ParseInt(args[0], 10, 64)
	require.NoError(t, err)
	p := openPod(t, callsPerMinute, args[1], args[2:])

	for range 4 {
		go func() {
			for {
				p.ask(pace.Queued(t.Context()), 1)
				fmt.Println("sent", time.Now().UnixNano())
			}
		}()
	}
	time.Sleep(5 * time.Minute)
}

// callsBetween returns the number of calls that the jobs have sent in a period.
func callsBetween(jobs []*proctest.Process, from, to time.Time) (calls int) {
	for _, job := range jobs {
		for line := range strings.Lines(job.Output()) {
			nanos, _ := strconv.ParseInt(strings.TrimSpace(strings.TrimPrefix(line, "sent")), 10, 64)
			if sent := time.Unix(0, nanos); sent.After(from) && sent.Before(to) {
				calls++
			}
		}
	}
	return calls
}

func TestProcessesShareTheLimits(t *testing.T) {
	if args := strings.Fields(os.Getenv(jobVariable)); len(args) > 0 {
		runJob(t, args)
		return
	}

	stores := map[string]func(*testing.T) []string{
		"single":  func(t *testing.T) []string { return []string{redistest.Start(t).Addr()} },
		"cluster": func(t *testing.T) []string { return redistest.StartCluster(t).Addrs() },
	}
	for name, startStore := range stores {
		for _, kind := range redisLockers {
			t.Run(name+"/"+kind, func(t *testing.T) {
				t.Parallel()
				addrs := startStore(t)
				checkRateOfThreeJobs(t, kind, addrs)
				checkDelayAfterAKill(t, kind, addrs)
			})
		}
	}
}

// The fake clock tests the exact rate. Here, jobs that did not share the limit would send 60 calls.
func checkRateOfThreeJobs(t *testing.T, kind string, addrs []string) {
	const fourEachSecond, period = 252, 5 * time.Second
	var jobs []*proctest.Process
	for range 3 {
		jobs = append(jobs, startJob(t, fourEachSecond, kind, addrs))
	}

	from := time.Now()
	time.Sleep(period)
	for _, job := range jobs {
		job.Kill()
	}

	calls := callsBetween(jobs, from, from.Add(period))
	assert.GreaterOrEqual(t, calls, 12)
	assert.LessOrEqual(t, calls, 24, "each of the four slots can have one more call at the edge of the period")
}

// The killed job's only call has taken the whole minute.
func checkDelayAfterAKill(t *testing.T, kind string, addrs []string) {
	survivor := openPod(t, 1, kind, addrs)
	startJob(t, 1, kind, addrs).Kill()

	stopwatch := testkit.StartStopwatch()
	waited := survivor.ask(pace.Queued(t.Context()), 1)
	assert.Less(t, stopwatch.Stop(), lock.DefaultTTL+time.Second)
	assert.Greater(t, waited, 1.0, "the call was not paced")
}

// Users make 400 times the calls of the limit, beside a job with 1,000 workers.
func TestOutageIsBounded(t *testing.T) {
	if testkit.Isolate(t) {
		return
	}
	bubble.Test(t, func(t *testing.T) {
		link := bubble.NewStore(t, bubble.Single).NewLink()
		link.Silence()
		p := newPod(t, openLocker(t, "redsynclock", link.Client()), callEachSecond)
		stop := startWorkers(t, slices.Repeat([]*pod{p}, 1000)...)
		defer stop()

		overloadFor := func(seconds int) (goroutines int, heap uint64) {
			for range seconds {
				for range 400 {
					p.ask(t.Context(), 1)
				}
				time.Sleep(time.Second)
			}
			synctest.Wait()

			var stats runtime.MemStats
			runtime.GC()
			runtime.ReadMemStats(&stats)
			t.Logf("%d goroutines, %d MiB of heap", runtime.NumGoroutine(), stats.HeapAlloc>>20)
			return runtime.NumGoroutine(), stats.HeapAlloc
		}

		_, halfway := overloadFor(30)
		goroutines, heap := overloadFor(30)
		assert.Less(t, goroutines, 11_100, "only the workers and 10,000 other calls can wait")
		assert.Less(t, heap, halfway*5/4)

		stop()
		time.Sleep(time.Minute + 5*time.Second)
		assert.Less(t, runtime.NumGoroutine(), 100)
	})
}

func TestLastingOverloadIsBounded(t *testing.T) {
	if testkit.Isolate(t) {
		return
	}
	server := redistest.Start(t)
	p := newPod(t, openLocker(t, "redsynclock", server.Client()), callEachSecond)
	before := runtime.NumGoroutine()

	for range 100 {
		for range 1000 {
			p.ask(t.Context(), 1)
		}
		// At most 10,000 calls wait to be counted. The goroutines of the others end immediately.
		ended := func() bool { return runtime.NumGoroutine()-before < 10_100 }
		require.Eventually(t, ended, testkit.LongTimeout, time.Millisecond)
	}

	keys := server.Keys("*")
	require.Equal(t, []string{"reqlock:{pace:model}:slots"}, keys)
	assert.Less(t, server.Client().MemoryUsage(t.Context(), keys[0], 0).Val(), int64(10<<20))
}
