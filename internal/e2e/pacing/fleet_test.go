//go:build !premerge

package pacing

import (
	"bytes"
	"context"
	"flag"
	"log/slog"
	"math/rand/v2"
	"net/http"
	"net/http/httptest"
	"slices"
	"strings"
	"sync"
	"sync/atomic"
	"testing"
	"time"

	"github.com/openai/openai-go/v3"
	"github.com/openai/openai-go/v3/option"
	"github.com/stretchr/testify/require"

	"github.com/reqlock/reqlock/httplock"
	"github.com/reqlock/reqlock/internal/base"
	"github.com/reqlock/reqlock/internal/testkit/bubble"
	"github.com/reqlock/reqlock/keyfuncs"
	"github.com/reqlock/reqlock/middleware/lock"
	"github.com/reqlock/reqlock/middleware/memlock"
	"github.com/reqlock/reqlock/middleware/pace"
	"github.com/reqlock/reqlock/middleware/redsynclock"
)

var (
	redisFlag     = flag.Bool("redis", false, "give each pod its own redsynclock on miniredis, instead of one shared memlock")
	maxTokensFlag = flag.Int64("max-tokens", 1024, "the output limit of each call")
)

const (
	podCount       = 3
	callsPerMinute = 240 // the limit of each provider, in average calls
	meanPrompt     = 1000
	meanOutput     = 400
	patience       = 30 * time.Second // the time after which a user gives up
	duration       = 5 * time.Minute
	outageStart    = 70 * time.Second // in the middle of a provider's window
	jobUser        = "job"            // the field "user" of the job's calls
)

func averageCall() usage {
	return usage{prompt: meanPrompt, maxTokens: float64(*maxTokensFlag), output: meanOutput}
}

// A target is a provider with one kind of limit.
type target struct {
	vendor   vendor
	byTokens bool
}

func (tg target) String() string {
	if tg.byTokens {
		return tg.vendor.name + ", tokens"
	}
	return tg.vendor.name + ", calls"
}

func targets() (all []target) {
	for _, v := range vendors {
		all = append(all, target{v, false}, target{v, true})
	}
	return all
}

// The factors between the limit in pace.Config and the provider's true limit.
const (
	sdkAlone  = 0.0 // without pace.Transport
	trueLimit = 1.0
)

// A fleet is three pods that share one API key.
type fleet struct {
	provider *provider
	pods     []openai.Client
	links    []*bubble.Link // of each pod to Redis; empty with memlock
	warnings *bytes.Buffer  // the log of all pods
}

// startFleet must be called in a bubble.
func startFleet(t *testing.T, tg target, factor float64, withRedis bool) *fleet {
	average := averageCall()
	rules, config := tg.vendor.calls, pace.Config{Name: "model", CallsPerMinute: int64(factor * callsPerMinute)}
	if tg.byTokens {
		rules = tg.vendor.tokens
		config = pace.Config{Name: "model", TokensPerMinute: int64(factor * callsPerMinute * rules[0].count(average))}
	}

	f := &fleet{provider: newProvider(tg.vendor, rules, average), warnings: captureWarnings(t)}
	for _, locks := range f.openLockers(t, withRedis) {
		var transport http.RoundTripper = f.provider
		if factor != sdkAlone {
			var err error
			transport, err = pace.Transport(locks, config, transport)
			require.NoError(t, err)
		}
		f.pods = append(f.pods, openai.NewClient(option.WithAPIKey("test"), option.WithHTTPClient(&http.Client{Transport: transport})))
	}
	return f
}

// captureWarnings replaces the default logger until the test ends.
func captureWarnings(t *testing.T) *bytes.Buffer {
	previous := slog.Default()
	t.Cleanup(func() { slog.SetDefault(previous) })

	warnings := new(bytes.Buffer)
	slog.SetDefault(slog.New(slog.NewTextHandler(warnings, &slog.HandlerOptions{Level: slog.LevelWarn})))
	return warnings
}

// openLockers returns the Locker of each pod. A pool in memory follows the same rules as one in Redis,
// and miniredis needs most of the time of a run.
func (f *fleet) openLockers(t *testing.T, withRedis bool) (lockers []lock.Locker) {
	if !withRedis {
		shared := memlock.New()
		return []lock.Locker{shared, shared, shared}
	}

	store := bubble.NewStore(t, bubble.Single)
	for range podCount {
		link := store.NewLink()
		link.Delay(time.Millisecond/2, time.Millisecond/2)
		locks, err := redsynclock.New(link.Client())
		require.NoError(t, err)
		t.Cleanup(func() { require.NoError(t, locks.Close()) })
		lockers = append(lockers, locks)
		f.links = append(f.links, link)
	}
	return lockers
}

// ask makes one call with the SDK's default retries, and reports whether it was answered. The call has
// a message for each of the given numbers of tokens, except for 0.
func (f *fleet) ask(ctx context.Context, pod int, user string, messages ...float64) bool {
	params := openai.ChatCompletionNewParams{Model: "model", User: openai.String(user), MaxCompletionTokens: openai.Int(*maxTokensFlag)}
	for _, tokens := range messages {
		if tokens > 0 {
			params.Messages = append(params.Messages, openai.UserMessage(strings.Repeat("the ", int(tokens))))
		}
	}

	_, err := f.pods[pod%podCount].Chat.Completions.New(ctx, params)
	return err == nil
}

// A load is the traffic of one run.
type load struct {
	users       float64 // share of callsPerMinute
	document    float64 // tokens of a document that precedes the prompt of each user
	usersQueued bool    // whether guarded handlers mark the users' calls

	workers int  // of a job, spread over the pods
	queued  bool // whether the job marks its calls

	outage time.Duration // time for which Redis is silent, from outageStart
}

// A result describes a run. The shares are percentages.
type result struct {
	answered         float64       // share of the users
	answeredInOutage float64       // share of the users who arrived while Redis was silent
	latency          time.Duration // mean of the users who were answered
	failedJobCalls   int64         // after the SDK's retries
	warnings         string

	// These shares are measured after the first minute, which can also use a full bucket.
	used   float64 // share of the strictest limit
	jobGot float64 // share of what the users left of that limit
}

func (f *fleet) run(t *testing.T, l load) (r result) {
	var running sync.WaitGroup
	var failedJobCalls atomic.Int64
	job, stopJob := context.WithCancel(t.Context())
	if l.queued {
		job = pace.Queued(job)
	}
	for worker := range l.workers {
		running.Go(func() { failedJobCalls.Add(f.work(job, worker)) })
	}
	if l.outage > 0 {
		running.Go(func() { f.silenceRedis(l.outage) })
	}

	var visits []*visit
	running.Go(func() { visits = f.serveUsers(t.Context(), l) })
	time.Sleep(time.Minute)
	before := f.provider.readTotals()
	time.Sleep(duration - time.Minute)
	after := f.provider.readTotals()

	stopJob()
	running.Wait()

	minutes := (duration - time.Minute).Minutes()
	users, jobs := after.users-before.users, after.jobs-before.jobs
	r.used = 100 * (users + jobs) / minutes
	r.jobGot = 100 * jobs / (minutes - users)
	r.failedJobCalls = failedJobCalls.Load()
	r.warnings = f.warnings.String()

	r.answered, r.latency = summarize(visits)
	outsideOutage := func(v *visit) bool { return v.arrival < outageStart || v.arrival > outageStart+l.outage }
	r.answeredInOutage, _ = summarize(slices.DeleteFunc(visits, outsideOutage))
	return r
}

func (f *fleet) silenceRedis(outage time.Duration) {
	time.Sleep(outageStart)
	for _, link := range f.links {
		link.Silence()
	}

	time.Sleep(outage)
	for _, link := range f.links {
		link.Resume()
	}
}

// work makes one call after another, and returns the number of failures. It pauses for a second after each.
func (f *fleet) work(ctx context.Context, worker int) (failures int64) {
	random := rand.New(rand.NewPCG(2, uint64(worker)))
	for {
		answered := f.ask(ctx, worker, jobUser, around(random, meanPrompt))
		if ctx.Err() != nil {
			return failures
		}
		if !answered {
			failures++
			base.Sleep(ctx, time.Second)
		}
	}
}

// A visit is the call of one user.
type visit struct {
	arrival  time.Duration // since the start of the run
	latency  time.Duration
	answered bool
}

// summarize returns the percentage of the visits that were answered, and their mean latency.
func summarize(visits []*visit) (answered float64, latency time.Duration) {
	var served int
	for _, v := range visits {
		if v.answered {
			served++
			latency += v.latency
		}
	}
	return 100 * float64(served) / float64(max(len(visits), 1)), latency / time.Duration(max(served, 1))
}

// serveUsers lets users arrive at random times, and returns when each has its result.
func (f *fleet) serveUsers(ctx context.Context, l load) (visits []*visit) {
	random := rand.New(rand.NewPCG(3, 3))
	meanGap := float64(time.Minute) / (l.users * callsPerMinute)

	var users sync.WaitGroup
	for start := time.Now(); time.Since(start) < duration; {
		pod, prompt := len(visits), around(random, meanPrompt)
		v := &visit{arrival: time.Since(start)}
		visits = append(visits, v)

		users.Go(func() {
			ctx, cancel := context.WithTimeout(ctx, patience)
			defer cancel()

			ask := func(ctx context.Context) { v.answered = f.ask(ctx, pod, "user", l.document, prompt) }
			if l.usersQueued {
				serveMarked(ctx, ask)
			} else {
				ask(ctx)
			}
			v.latency = time.Since(start) - v.arrival
		})
		time.Sleep(time.Duration(random.ExpFloat64() * meanGap))
	}

	users.Wait()
	return visits
}

// serveMarked calls ask in a guarded handler that marks its context.
func serveMarked(ctx context.Context, ask func(context.Context)) {
	guard := httplock.New(memlock.New(), keyfuncs.Const("user"))
	handler := guard(http.HandlerFunc(func(_ http.ResponseWriter, r *http.Request) { ask(pace.Queued(r.Context())) }))
	handler.ServeHTTP(httptest.NewRecorder(), httptest.NewRequestWithContext(ctx, http.MethodPost, "/", nil))
}

// burst makes 100 calls within two seconds, and returns the numbers of answers and of the provider's refusals.
func (f *fleet) burst(ctx context.Context) (answered, refused int) {
	random := rand.New(rand.NewPCG(4, 4))
	answers := make(chan bool, 100)
	for pod := range cap(answers) {
		prompt := around(random, meanPrompt)
		go func() { answers <- f.ask(ctx, pod, "user", prompt) }()
		time.Sleep(20 * time.Millisecond)
	}

	for range cap(answers) {
		if <-answers {
			answered++
		}
	}
	return answered, f.provider.readTotals().refused
}
