package stacks_test

import (
	"maps"
	"net/http"
	"slices"
	"strings"
	"testing"

	"github.com/stretchr/testify/assert"
	"github.com/stretchr/testify/require"

	"github.com/reqlock/reqlock/internal/e2e/fakemodel"
	"github.com/reqlock/reqlock/internal/testkit/guardtest"
	"github.com/reqlock/reqlock/internal/testkit/pgtest"
	"github.com/reqlock/reqlock/internal/testkit/redistest"
	"github.com/reqlock/reqlock/middleware"
	"github.com/reqlock/reqlock/middleware/lock"
	"github.com/reqlock/reqlock/middleware/pglock"
)

func TestMatrix(t *testing.T) {
	t.Parallel()
	shared := servers{redistest.Start(t), pgtest.Pool(t, pgtest.Database(t))}
	require.NoError(t, pglock.Migrate(t.Context(), shared.postgres))
	for _, s := range scenarios() {
		t.Run(s.String(), func(t *testing.T) {
			t.Parallel()
			assert.Equal(t, s.expect(), s.deploy(t, shared).run())
		})
	}
}

// A scenario is one case of the matrix.
type scenario struct {
	features, off []*feature
	constructor   *constructor
	stack         *chatStack
	mount         mount
	handler       *chatHandler
	format        *fakemodel.Format
	ending        ending
	locker        *locker
	protocol      protocol
}

// scenarios returns every pair of values, and then every pair again with all features on.
func scenarios() []scenario {
	setUp := []dimension[scenario]{
		valuesOf(constructors, func(s *scenario, v *constructor) { s.constructor = v }),
		valuesOf(chatStacks, func(s *scenario, v *chatStack) { s.stack = v }),
		valuesOf(mounts, func(s *scenario, v mount) { s.mount = v }),
		valuesOf(chatHandlers, func(s *scenario, v *chatHandler) { s.handler = v }),
		valuesOf(fakemodel.Formats, func(s *scenario, v *fakemodel.Format) { s.format = v }),
		valuesOf(endings, func(s *scenario, v ending) { s.ending = v }),
		valuesOf(lockers, func(s *scenario, v *locker) { s.locker = v }),
		valuesOf(protocols, func(s *scenario, v protocol) { s.protocol = v }),
	}

	var onOrOff []dimension[scenario]
	for _, f := range features {
		onOrOff = append(onOrOff, dimension[scenario]{
			func(s *scenario) { s.features = append(s.features, f) },
			func(s *scenario) { s.off = append(s.off, f) },
		})
	}

	all := pairwise(slices.Concat(setUp, onOrOff), scenario.possible)
	for _, s := range pairwise(setUp, scenario.possible) {
		s.features = features
		all = append(all, s)
	}
	return all
}

// possible reports whether the values that are already set fit together.
func (s scenario) possible() bool {
	if (s.handler == ginStream || s.mount == forwarding) && s.stack != nil && !s.stack.gin {
		return false
	}
	if s.handler == withTransport && (slices.Contains(s.off, withQuota) || s.format != nil && modelPaths[s.format] == "") {
		return false
	}
	return s.constructor == nil || !slices.ContainsFunc(s.off, s.constructor.has)
}

func (s scenario) has(f *feature) bool { return slices.Contains(s.features, f) }

// detaches reports whether the handler continues without any client.
func (s scenario) detaches() bool { return s.has(withReplay) || s.has(withResume) }

// finishes reports whether the first run sends the whole answer.
func (s scenario) finishes() bool {
	return s.ending == complete || s.ending == dropped && (s.detaches() || s.has(withJoin))
}

// runsTwice reports whether the retry calls the model. A webhook runs until it succeeds.
func (s scenario) runsTwice() bool {
	return !s.has(withReplay) || s.constructor == webhookPreset && !s.finishes()
}

func (s scenario) String() string {
	names := []string{s.stack.name, string(s.mount), s.handler.name, s.format.Name, string(s.ending), s.locker.name, string(s.protocol), s.constructor.name}
	for _, f := range features {
		if s.has(f) {
			names = append(names, f.name)
		}
	}
	return strings.Join(names, ",")
}

// A result is everything that users can observe.
type result struct {
	Answers  map[string]answer // by client
	Runs     int64             // calls of the model, including the retry
	Tokens   int64             // sum of all charges
	Warnings []string          // sorted "feature: cause" of each lock.Degraded
}

// expect derives the result from the format, the ending and the features alone, apart from
// the exceptions. Only a run of the model costs tokens: a follower, a replay and a resumed client are free.
func (s scenario) expect() result {
	f := s.format
	whole := answer{Status: http.StatusOK, Events: f.Head + f.Tail(f.Request)}
	part := answer{Status: http.StatusOK, Events: f.Head, Aborted: s.ending != truncated || mustAbort(f)}
	live, tokens := part, f.HeadTokens
	if s.finishes() {
		live, tokens = whole, f.Tokens
	} else if s.handler == withTransport {
		tokens-- // The transport assumes 4.5 bytes per token, so the first text has 9 tokens.
	}

	want := result{Runs: 1, Answers: map[string]answer{"first": live, "retry": whole}}
	if s.ending == dropped {
		want.Answers["first"] = part
	}
	switch {
	case s.runsTwice():
		want.Runs, tokens = 2, tokens+f.Tokens
	case s.ending == stopped && s.has(withResume):
		want.Answers["retry"] = answer{Status: http.StatusConflict, Reason: middleware.Interrupted}
	case !s.finishes():
		want.Answers["retry"] = answer{Status: http.StatusConflict, Reason: middleware.CutShort}
	}
	if s.has(withQuota) {
		want.Tokens = tokens
	}
	if s.has(withJoin) {
		want.Answers[withJoin.name] = live
	}
	if s.has(withResume) {
		live.ErrorEvent = live.Aborted
		want.Answers[withResume.name] = live
	}

	for _, e := range exceptions {
		if e.applies(s) && e.warning != "" {
			want.Warnings = append(want.Warnings, e.warning)
		}
	}
	slices.Sort(want.Warnings)
	if streamWithoutIDs.applies(s) {
		want.Answers[withResume.name] = answer{Status: http.StatusNoContent}
	}
	return want
}

// run starts an answer, adds the clients of the features, ends the answer, and sends a retry.
func (d *deployment) run() result {
	first := d.post(d.a).awaitHead()
	if d.stack.gzip {
		require.True(d.t, first.resp.Uncompressed, "the compressor is not active")
	}
	if d.ending == dropped && d.detaches() {
		d.drop(first) // The handler must survive until the other clients arrive.
	}

	clients := map[string]*client{"first": first}
	for _, f := range d.features {
		if f.client != nil {
			clients[f.name] = f.client(d, first).awaitHead()
		}
	}
	d.end(first)

	got := result{Answers: map[string]answer{}}
	for name, c := range clients {
		got.Answers[name] = c.finish()
	}
	d.awaitIdle()
	got.Answers["retry"] = d.post(d.b).finish()
	d.awaitIdle()

	got.Runs = d.model.runs.Load()
	require.Equal(d.t, d.has(withSlots), len(guardtest.Of[lock.SlotWaited](&d.events)) >= int(got.Runs), "whether each run took a slot")
	for _, e := range guardtest.Of[lock.Settled](&d.events) {
		require.NoError(d.t, e.Err)
		got.Tokens += e.Tokens
	}
	require.Equal(d.t, got.Tokens*microsPerToken, d.storedCost())

	warnings := map[string]bool{} // Both pods can warn.
	for _, e := range guardtest.Of[lock.Degraded](&d.events) {
		d.t.Log(e.Err)
		parts := strings.Split(e.Err.Error(), ": ")
		warnings[strings.Join(parts[:min(2, len(parts))], ": ")] = true
	}
	got.Warnings = slices.Sorted(maps.Keys(warnings))
	return got
}

func (d *deployment) end(first *client) {
	switch {
	case d.ending == stopped && d.has(withInterrupt) && !eventIgnoresInterrupt.applies(d.scenario):
		newer := d.send(d.b, http.MethodPost, "?"+newerMessage, "", http.Header{"Idempotency-Key": {"message-2"}})
		require.Equal(d.t, answer{Status: http.StatusNoContent}, newer.finish())
	case d.ending == stopped:
		require.JSONEq(d.t, `{"stopped":true}`, d.stop())
	case d.ending == dropped && !d.detaches():
		d.drop(first)
		if d.has(withJoin) { // Without a follower, the disconnect must cancel the model.
			close(d.model.proceed)
		}
	default:
		close(d.model.proceed)
	}
}

// An exception changes the set-up or the result of some scenarios. No other code may do that
// because of a limit of the guard.
type exception struct {
	warning string // "feature: cause"; if it is empty, the comment names the documentation of the limit
	applies func(scenario) bool
}

var exceptions = []exception{
	duplicateOnSamePod, proxyRemovesEncoding, forwardRemovesEncoding, streamWithoutIDs, eventIgnoresInterrupt,
	// An unknown format can only be estimated.
	{"quota: unknown_format", func(s scenario) bool { return s.has(withQuota) && s.format == fakemodel.Custom }},
	// The same holds for a whole answer that reports no usage.
	{"quota: no_usage", func(s scenario) bool {
		return s.has(withQuota) && s.format == fakemodel.Vercel && (s.finishes() || s.runsTwice())
	}},
}

var (
	// The duplicate goes to the leader's pod, because a Sharer from join.For reaches other pods only with
	// redislock. See the comment of that function. The Sharer of preset.Chat reaches them with any Locker.
	duplicateOnSamePod = exception{"", func(s scenario) bool { return s.locker.localJoin && s.constructor.name != "Chat" }}

	// The handler removes Accept-Encoding. A proxy must do that even without a guard. See
	// docs/reference/routers.md.
	proxyRemovesEncoding = exception{"", func(s scenario) bool { return s.stack.compressesTwice && !s.guardRemovesEncoding() }}

	// The forwarding handler removes Accept-Encoding. Otherwise gin starts a second compressor, and
	// the guard warns with "join: response_hidden" instead of sharing the response.
	forwardRemovesEncoding = exception{"", func(s scenario) bool {
		return s.mount == forwarding && s.stack.gzip && s.has(withJoin) && !s.guardRemovesEncoding()
	}}

	// The resumed client gets 204, because NDJSON has neither events nor IDs.
	streamWithoutIDs = exception{"resume: not_event_stream", func(s scenario) bool { return s.has(withResume) && s.format == fakemodel.Ollama }}

	// The stop button replaces the newer message, because all deliveries of an event are equal.
	eventIgnoresInterrupt = exception{"guard: preset_option", func(s scenario) bool { return s.constructor == webhookPreset && s.has(withInterrupt) }}
)

// guardRemovesEncoding reports whether a feature reads the response.
func (s scenario) guardRemovesEncoding() bool {
	return s.has(withReplay) || s.has(withResume) || s.has(withQuota) && s.handler != withTransport
}
