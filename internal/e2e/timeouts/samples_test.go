package main

import (
	"context"
	"errors"
	"fmt"
	"net"
	"net/http"
	"sync"
	"sync/atomic"
	"testing"
	"testing/synctest"
	"time"

	"github.com/golang-jwt/jwt/v4"
	"github.com/stretchr/testify/assert"
	"github.com/stretchr/testify/require"
	"github.com/zeromicro/go-zero/rest/httpx"

	"github.com/reqlock/reqlock/internal/base"
	"github.com/reqlock/reqlock/internal/testkit/redistest"
	"github.com/reqlock/reqlock/internal/testkit/sitetest"
	"github.com/reqlock/reqlock/middleware/lock"
	"github.com/reqlock/reqlock/middleware/memlock"
)

var errDeclined = errors.New("the card was declined")

type shop struct {
	locks  lock.Locker
	charge func(context.Context) error // the call to the provider
	calls  atomic.Int32
	paid   sync.Map // order IDs
}

func (s *shop) chargeIfUnpaid(ctx context.Context, id int64) error {
	if _, paid := s.paid.Load(id); paid {
		return nil
	}

	s.calls.Add(1)
	if err := s.charge(ctx); err != nil {
		return err
	}
	s.paid.Store(id, true)
	return nil
}

func (s *shop) pay(w http.ResponseWriter, r *http.Request) {
	var order struct {
		ID int64 `path:"id"`
	}
	if err := httpx.ParsePath(r, &order); err != nil {
		httpx.Error(w, err)
		return
	}

	if err := s.chargeIfUnpaid(r.Context(), order.ID); err != nil {
		writeError(w, r, err)
		return
	}
	fmt.Fprint(w, "paid")
}

// startOnGoZero returns a function that pays one order. go-zero cannot stop a single server, so the
// server runs until the process ends.
func (s *shop) startOnGoZero(t *testing.T) (pay func(context.Context) sitetest.Answer) {
	const secret = "only for this test"
	addr := redistest.FreeAddr(t)
	server, err := newGoZero(addr)
	require.NoError(t, err)
	go func() { assert.NoError(t, startGoZeroSample(server, memlock.New(), secret, s.pay)) }()
	awaitListener(t, addr)

	token, err := jwt.NewWithClaims(jwt.SigningMethodHS256, jwt.MapClaims{"userId": 7}).SignedString([]byte(secret))
	require.NoError(t, err)
	return func(ctx context.Context) sitetest.Answer {
		return sitetest.Post(http.DefaultClient, "http://"+addr+"/orders/42", sitetest.Context(ctx),
			sitetest.Set("Authorization", "Bearer "+token), sitetest.Set("Idempotency-Key", "k"))
	}
}

func TestGoZeroSampleChargesOnceOnADoubleClick(t *testing.T) {
	firstClick, drop := context.WithCancel(t.Context())
	defer drop()
	s := &shop{charge: func(ctx context.Context) error {
		drop()
		base.Sleep(ctx, time.Second)
		return ctx.Err()
	}}
	pay := s.startOnGoZero(t)

	require.Error(t, pay(firstClick).Err)
	second := pay(t.Context())
	for second.Err == nil && second.Header.Get("X-Should-Retry") != "false" && second.StatusCode == http.StatusConflict {
		time.Sleep(time.Second) // A client repeats after in_progress.
		second = pay(t.Context())
	}
	assert.Equal(t, "paid", second.Text)
	assert.EqualValues(t, 1, s.calls.Load())
}

func TestGoZeroSampleOutlastsTheDefaultTimeout(t *testing.T) {
	s := &shop{charge: func(ctx context.Context) error {
		base.Sleep(ctx, 3500*time.Millisecond)
		return ctx.Err()
	}}
	assert.Equal(t, "paid", s.startOnGoZero(t)(t.Context()).Text)
}

func TestGoZeroSampleRepeatsOnlyATemporaryFailure(t *testing.T) {
	for failure, want := range map[error][2]string{
		errors.New("the provider is down"): {"try again\n", "paid"},
		errDeclined:                        {"declined\n", "declined\n"},
	} {
		s := new(shop)
		s.charge = func(context.Context) error {
			if s.calls.Load() == 1 {
				return failure
			}
			return nil
		}
		pay := s.startOnGoZero(t)

		assert.Equal(t, want[0], pay(t.Context()).Text)
		assert.Equal(t, want[1], pay(t.Context()).Text)
	}
}

func TestServiceSampleChargesOnceDespiteATimeout(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		s := &shop{locks: memlock.New(), charge: func(ctx context.Context) error {
			base.Sleep(ctx, 2*time.Second)
			return ctx.Err()
		}}
		ctx, cancel := context.WithTimeout(t.Context(), time.Second)
		defer cancel()

		var clicks sync.WaitGroup
		for range 2 {
			clicks.Go(func() { assert.NoError(t, s.payOrder(ctx, 42)) })
		}
		clicks.Wait()
		assert.EqualValues(t, 1, s.calls.Load())
	})
}

func awaitListener(t *testing.T, addr string) {
	t.Helper()
	require.Eventually(t, func() bool {
		conn, err := net.Dial("tcp", addr)
		return err == nil && conn.Close() == nil
	}, time.Minute, 10*time.Millisecond)
}
