package orm_test

import (
	"context"
	"errors"
	"fmt"
	"net/http"
	"net/http/httptest"
	"strconv"
	"sync"
	"testing"
	"time"

	"github.com/redis/go-redis/v9"
	"github.com/stretchr/testify/assert"
	"github.com/stretchr/testify/require"
	"gorm.io/gorm"

	"github.com/reqlock/reqlock/httplock"
	"github.com/reqlock/reqlock/internal/testkit"
	"github.com/reqlock/reqlock/internal/testkit/redistest"
	"github.com/reqlock/reqlock/keyfuncs"
	"github.com/reqlock/reqlock/middleware/preset"
	"github.com/reqlock/reqlock/middleware/redsynclock"
)

var (
	user    = keyfuncs.Header("X-User-ID")
	userKey = keyfuncs.Join(keyfuncs.Const("user"), user)
)

// bookingHandler responds with the ID of the user's booking.
func bookingHandler(db *gorm.DB) http.HandlerFunc {
	return func(w http.ResponseWriter, r *http.Request) {
		seat, err := strconv.ParseInt(r.URL.Query().Get("seat"), 10, 64)
		if err != nil {
			http.Error(w, err.Error(), http.StatusBadRequest)
			return
		}

		booking, err := book(r.Context(), db, r.Header.Get("X-User-ID"), seat)
		switch {
		case errors.Is(err, gorm.ErrDuplicatedKey):
			http.Error(w, "the seat is taken", http.StatusConflict)
		case err != nil:
			http.Error(w, err.Error(), http.StatusInternalServerError)
		default:
			w.WriteHeader(http.StatusCreated)
			fmt.Fprint(w, booking.ID)
		}
	}
}

func buy(ctx context.Context, pod http.Handler, buyer string, seat int) *httptest.ResponseRecorder {
	r := httptest.NewRequestWithContext(ctx, http.MethodPost, fmt.Sprint("/bookings?seat=", seat), nil)
	r.Header.Set("X-User-ID", buyer)
	w := httptest.NewRecorder()
	pod.ServeHTTP(w, r)
	return w
}

// startBoxOffice starts two pods with the page's guard. A debit takes 200 ms.
func startBoxOffice(t *testing.T) (pods [2]http.Handler, db *gorm.DB) {
	db = openDatabase(t)
	afterInsert(t, db, "debits", func(*gorm.DB) { time.Sleep(200 * time.Millisecond) })

	server := redistest.Start(t)
	for i := range pods {
		rdb := redis.NewClient(&redis.Options{Addr: server.Addr()})
		t.Cleanup(func() { _ = rdb.Close() })
		locks, err := redsynclock.New(rdb)
		require.NoError(t, err)
		t.Cleanup(func() { assert.NoError(t, locks.Close()) })

		guard, err := preset.DoubleClick(locks, preset.DoubleClickConfig{User: user, Resource: userKey})
		require.NoError(t, err)
		pods[i] = httplock.Wrap(guard)(bookingHandler(db))
	}
	return pods, db
}

// doubleClick sends the same request to both pods at once.
func doubleClick(ctx context.Context, pods [2]http.Handler, buyer string, seat int) (first, second *httptest.ResponseRecorder) {
	var clicks sync.WaitGroup
	clicks.Go(func() { first = buy(ctx, pods[0], buyer, seat) })
	clicks.Go(func() { second = buy(ctx, pods[1], buyer, seat) })
	clicks.Wait()
	return first, second
}

func TestBuyersOfDifferentSeatsAllGetTheirBooking(t *testing.T) {
	t.Parallel()
	pods, db := startBoxOffice(t)

	var buyers sync.WaitGroup
	for seat := range 60 {
		buyers.Go(func() {
			first, second := doubleClick(t.Context(), pods, fmt.Sprint("buyer", seat), seat)
			assert.Equal(t, http.StatusCreated, first.Code, first.Body)
			assert.Equal(t, http.StatusCreated, second.Code, second.Body)
			assert.Equal(t, first.Body.String(), second.Body.String())
		})
	}
	buyers.Wait()

	assert.Equal(t, "60 booked, 60 debited", sales(t, db))
}

func TestOneSeatIsSoldOnce(t *testing.T) {
	t.Parallel()
	const buyers = 20
	pods, db := startBoxOffice(t)

	statuses := make(chan int)
	for i := range buyers {
		go func() {
			first, second := doubleClick(t.Context(), pods, fmt.Sprint("buyer", i), 7)
			assert.Equal(t, first.Code, second.Code)
			statuses <- second.Code
		}()
	}
	counts := map[int]int{}
	for range buyers {
		counts[<-statuses]++
	}

	assert.Equal(t, map[int]int{http.StatusCreated: 1, http.StatusConflict: buyers - 1}, counts)
	assert.Equal(t, "1 booked, 1 debited", sales(t, db))
}

func TestRetryAfterTheWindowGetsTheSameBooking(t *testing.T) {
	t.Parallel()
	pods, db := startBoxOffice(t)
	first := buy(t.Context(), pods[0], "ann", 7)
	require.Equal(t, http.StatusCreated, first.Code)

	var retry *httptest.ResponseRecorder
	reachesHandler := func() bool {
		retry = buy(t.Context(), pods[1], "ann", 7)
		return retry.Header().Get("Idempotency-Replayed") == ""
	}
	require.False(t, reachesHandler(), "within the window")
	require.Eventually(t, reachesHandler, testkit.LongTimeout, 250*time.Millisecond)

	assert.Equal(t, http.StatusCreated, retry.Code)
	assert.Equal(t, first.Body.String(), retry.Body.String())
	assert.Equal(t, "1 booked, 1 debited", sales(t, db))
}
