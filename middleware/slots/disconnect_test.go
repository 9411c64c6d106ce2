package slots_test

import (
	"context"
	"net/http"
	"net/http/httptest"
	"testing"
	"testing/synctest"
	"time"

	"github.com/stretchr/testify/assert"
	"github.com/stretchr/testify/require"

	"github.com/reqlock/reqlock/httplock"
	"github.com/reqlock/reqlock/keyfuncs"
	"github.com/reqlock/reqlock/middleware"
	"github.com/reqlock/reqlock/middleware/join"
	"github.com/reqlock/reqlock/middleware/memlock"
	"github.com/reqlock/reqlock/middleware/slots"
)

func TestDisconnectDuringALongWaitCancelsTheHandler(t *testing.T) {
	const s = time.Second
	type options = []middleware.Option
	detaches := options{middleware.WithDetach(time.Minute)}

	for name, tt := range map[string]struct {
		outer, inner, innermost options
		leaves, free, cancelled time.Duration
	}{
		"in the wait":          {leaves: 2 * s, free: 5 * s, cancelled: 2 * s},
		"in its first second":  {leaves: s / 2, free: 5 * s, cancelled: s},
		"shared response":      {outer: options{middleware.WithJoin(join.New(nil))}, leaves: 2 * s, free: 5 * s, cancelled: 2 * s},
		"in a short wait":      {leaves: s / 4, free: s / 2, cancelled: s/4 + time.Minute},
		"after the wait":       {leaves: 6 * s, free: 5 * s, cancelled: 6*s + time.Minute},
		"WithDetach":           {outer: detaches, leaves: 2 * s, free: 5 * s, cancelled: 2*s + time.Minute},
		"inside a plain guard": {inner: detaches, leaves: 2 * s, free: 5 * s, cancelled: 2*s + time.Minute},
		"between plain guards": {inner: detaches, innermost: options{}, leaves: 2 * s, free: 5 * s, cancelled: 2*s + time.Minute},
	} {
		t.Run(name, func(t *testing.T) {
			synctest.Test(t, func(t *testing.T) {
				locks := memlock.New()
				pool := newPool(t, locks, slots.Config{Size: 1, Wait: time.Minute})
				other, err := pool.Acquire(t.Context(), "bob")
				require.NoError(t, err)
				time.AfterFunc(tt.free, func() { other.Release() })

				var h http.Handler = http.HandlerFunc(func(_ http.ResponseWriter, r *http.Request) {
					if slot, err := pool.Acquire(r.Context(), "ann"); err == nil {
						defer slot.Release()
					}
					<-r.Context().Done()
				})
				if tt.innermost != nil {
					h = httplock.New(locks, keyfuncs.Const("stock"), tt.innermost...)(h)
				}
				if tt.inner != nil {
					h = httplock.New(locks, keyfuncs.Const("order"), tt.inner...)(h)
				}
				h = httplock.New(locks, keyfuncs.Const("order"), tt.outer...)(h)

				start := time.Now()
				client, disconnect := context.WithCancel(t.Context())
				time.AfterFunc(tt.leaves, disconnect)
				h.ServeHTTP(httptest.NewRecorder(), httptest.NewRequestWithContext(client, http.MethodPost, "/", nil))
				assert.Equal(t, tt.cancelled, time.Since(start))
				time.Sleep(tt.free)
			})
		})
	}
}
