package quota_test

import (
	"context"
	"io"
	"net/http"
	"sync"
	"testing"
	"testing/iotest"

	"github.com/stretchr/testify/assert"
	"github.com/stretchr/testify/require"

	"github.com/reqlock/reqlock/httplock"
	"github.com/reqlock/reqlock/internal/testkit/bubble"
	"github.com/reqlock/reqlock/internal/testkit/sitetest"
	"github.com/reqlock/reqlock/keyfuncs"
	"github.com/reqlock/reqlock/middleware"
	"github.com/reqlock/reqlock/middleware/lock"
	"github.com/reqlock/reqlock/middleware/memlock"
	"github.com/reqlock/reqlock/middleware/quota"
)

// Under smallBudget, cheapCall fits and dearCall does not.
var (
	smallBudget = quota.Cost(1000, month)
	cheapCall   = modelRequest("std", `"max_tokens":10,`)
	dearCall    = modelRequest("dear", `"max_tokens":10,`)
)

func smallJob(t *testing.T) (context.Context, *quota.Reservation) {
	ctx := inJob(t, transportBudget(t, memlock.New(), smallBudget), smallBudget)
	job, _ := quota.From(ctx)
	return ctx, job
}

func TestRejectedNamesTheExceededLimit(t *testing.T) {
	p := newProvider(t, said("2"))
	ctx, job := smallJob(t)
	require.NoError(t, job.Rejected(), "before the first call")

	require.Equal(t, http.StatusTooManyRequests, p.call(ctx, dearCall).StatusCode)
	require.ErrorIs(t, job.Rejected(), quota.ErrExceeded)
	var exceeded *quota.ExceededError
	require.ErrorAs(t, job.Rejected(), &exceeded)
	assert.Equal(t, userAccount, exceeded.Account)
	assert.Equal(t, smallBudget, exceeded.Limit)
}

func TestRejectedReportsAModelWithoutAPrice(t *testing.T) {
	for name, request := range map[string]string{
		"unknown":   modelRequest("new", ""),
		"ambiguous": modelRequest("std", `"model":"free",`),
		"unnamed":   `{"messages":[{"role":"user","content":"hi"}]}`,
	} {
		ctx, job := smallJob(t)
		assert.Equal(t, http.StatusBadRequest, newProvider(t, said("2")).call(ctx, request).StatusCode, name)
		assert.ErrorIs(t, job.Rejected(), quota.ErrUnknownModel, name)
	}
}

func TestRejectedReportsANegativePrice(t *testing.T) {
	prices := quota.WithPrices(func(model string) (quota.Price, bool) { return quota.Price{Input: -1}, model != "" })
	ctx := inJob(t, budgetFor(t, memlock.New(), []quota.Scope{{Name: "user", Subject: keyfuncs.Path, Limits: always(plenty)}}, prices), plenty)
	job, _ := quota.From(ctx)

	require.Equal(t, http.StatusInternalServerError, newProvider(t, said("2")).call(ctx, cheapCall).StatusCode)
	assert.ErrorContains(t, job.Rejected(), "negative price")
}

func TestRejectedReportsAnOutage(t *testing.T) {
	bubble.Test(t, func(t *testing.T) {
		link := bubble.NewStore(t, bubble.Single).NewLink()
		ctx := inJob(t, transportBudget(t, openLinked(t, link), plenty), plenty)
		job, _ := quota.From(ctx)
		disconnect(link)

		unreachable := roundTripper(func(*http.Request) (*http.Response, error) { return nil, io.ErrClosedPipe })
		a := sitetest.Read(quota.Transport(unreachable).RoundTrip(exchange{}.newRequest().WithContext(ctx)))
		require.Equal(t, http.StatusServiceUnavailable, a.StatusCode)
		assert.ErrorIs(t, job.Rejected(), lock.ErrUnavailable)
		assert.NotErrorIs(t, job.Rejected(), quota.ErrExceeded)
	})
}

func TestRejectedDescribesOnlyTheLatestModelCall(t *testing.T) {
	providersLimit := func(w http.ResponseWriter, _ *http.Request) {
		http.Error(w, `{"error":{"code":"insufficient_quota"}}`, http.StatusTooManyRequests)
	}
	cancelled := func(r *http.Request) {
		ctx, cancel := context.WithCancel(r.Context())
		cancel()
		*r = *r.WithContext(ctx)
	}
	unreadable := func(r *http.Request) { r.Body = io.NopCloser(iotest.ErrReader(io.ErrUnexpectedEOF)) }
	notAModel := []change{path("/sms"), body(`{"to":"1"}`)}

	for _, tt := range []struct {
		name    string
		respond http.HandlerFunc
		changes []change
		calls   int32
		want    error
	}{
		{"answer", said("2"), nil, 1, nil},
		{"provider's 429", providersLimit, nil, 1, nil},
		{"cancelled context", said("2"), []change{cancelled}, 0, nil},
		{"unreadable body", said("2"), []change{unreadable}, 0, nil},
		{"list of models", said("2"), []change{path("/v1/models"), withoutBody}, 1, quota.ErrExceeded},
		{"another API", said("2"), notAModel, 1, quota.ErrExceeded},
	} {
		t.Run(tt.name, func(t *testing.T) {
			p := newProvider(t, tt.respond)
			ctx, job := smallJob(t)
			p.call(ctx, dearCall)
			require.ErrorIs(t, job.Rejected(), quota.ErrExceeded)

			p.call(ctx, cheapCall, tt.changes...)
			assert.Equal(t, tt.calls, p.calls.Load(), "requests that reached the provider")
			assert.ErrorIs(t, job.Rejected(), tt.want)
		})
	}
}

func TestRejectedWorksAfterTheReservationHasEnded(t *testing.T) {
	p := newProvider(t, said("2"))
	ctx, job := smallJob(t)
	p.call(ctx, dearCall)

	require.NoError(t, job.Cancel(ctx))
	assert.ErrorIs(t, job.Rejected(), quota.ErrExceeded)

	p.call(ctx, modelRequest("new", ""))
	assert.ErrorIs(t, job.Rejected(), quota.ErrUnknownModel)
}

func TestRejectedIsTheSameForNestedBudgets(t *testing.T) {
	for name, limits := range map[string]struct{ inner, outer quota.Limit }{
		"inner Budget rejects": {smallBudget, plenty},
		"outer Budget rejects": {plenty, smallBudget},
	} {
		t.Run(name, func(t *testing.T) {
			p := newProvider(t, said("2"))
			var outer *quota.Reservation
			outerGuard := httplock.New(memlock.New(), keyfuncs.Path, middleware.WithQuota(transportBudget(t, memlock.New(), limits.outer)))
			s := serve(t, setup{
				budget: transportBudget(t, memlock.New(), limits.inner),
				outside: func(next http.Handler) http.Handler {
					return outerGuard(http.HandlerFunc(func(w http.ResponseWriter, r *http.Request) {
						outer, _ = quota.From(r.Context())
						next.ServeHTTP(w, r)
					}))
				},
				handler: func(_ http.ResponseWriter, r *http.Request) {
					inner, _ := quota.From(r.Context())
					assert.NotSame(t, outer, inner)

					p.call(r.Context(), dearCall)
					assert.ErrorIs(t, inner.Rejected(), quota.ErrExceeded)
					assert.ErrorIs(t, outer.Rejected(), quota.ErrExceeded)

					p.call(r.Context(), cheapCall)
					assert.NoError(t, inner.Rejected())
					assert.NoError(t, outer.Rejected())
				},
			})

			require.Equal(t, http.StatusOK, s.get().StatusCode)
			assert.EqualValues(t, 1, p.calls.Load())
		})
	}
}

func TestRejectedIsSafeForConcurrentCalls(t *testing.T) {
	p := newProvider(t, said("2"))
	ctx, job := smallJob(t)

	var callers sync.WaitGroup
	for _, model := range []string{"free", "dear", "free", "dear"} {
		callers.Go(func() {
			for range 25 {
				p.call(ctx, modelRequest(model, `"max_tokens":10,`))
				if err := job.Rejected(); err != nil {
					assert.ErrorIs(t, err, quota.ErrExceeded)
				}
			}
		})
	}
	callers.Wait()
	assert.EqualValues(t, 50, p.calls.Load())

	p.call(ctx, dearCall)
	assert.ErrorIs(t, job.Rejected(), quota.ErrExceeded)
}
