package metrics_test

import (
	"net/http"
	"net/http/httptest"
	"testing"
	"testing/synctest"
	"time"

	"github.com/stretchr/testify/assert"
	"github.com/stretchr/testify/require"

	"github.com/reqlock/reqlock/keyfuncs"
	"github.com/reqlock/reqlock/middleware"
	"github.com/reqlock/reqlock/middleware/memlock"
	"github.com/reqlock/reqlock/middleware/metrics"
	"github.com/reqlock/reqlock/middleware/slots"
)

func TestSlotsOfTwoGuardsCountOnce(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		m, locks := metrics.New(), memlock.New()
		pool, err := slots.New(locks, slots.Config{Name: "model", Size: 2, MaxQueue: 1})
		require.NoError(t, err)
		option := middleware.WithSlots(pool, keyfuncs.Const("ann"))
		guards := []http.Handler{guarded(m, locks, slow, option), guarded(m, locks, slow, option)}
		for i, id := range []string{"a", "b", "c", "d"} {
			go guards[i%2].ServeHTTP(httptest.NewRecorder(), httptest.NewRequest("POST", "/orders/"+id, nil))
		}
		synctest.Wait()
		const name = `{pool="model"}`
		assert.Subset(t, scrape(t, m), samples{"slots_size" + name: 2, "slots_held" + name: 2, "slots_waiting" + name: 1})

		time.Sleep(time.Minute)
		got := scrape(t, m)
		assert.Equal(t, samples{"served": 3, "no_capacity": 1}, got.outcomes())
		assert.Subset(t, got, samples{"slots_held" + name: 0, "slots_waiting" + name: 0, "slot_wait_seconds_count" + name: 4, "slot_wait_seconds_sum" + name: 1})
	})
}
