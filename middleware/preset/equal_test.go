package preset_test

import (
	"encoding/json/v2"
	"fmt"
	"net/http"
	"strings"
	"sync"
	"sync/atomic"
	"testing"
	"time"

	"github.com/stretchr/testify/assert"
	"github.com/stretchr/testify/require"

	"github.com/reqlock/reqlock/internal/testkit/bubble"
	"github.com/reqlock/reqlock/internal/testkit/guardtest"
	"github.com/reqlock/reqlock/internal/testkit/sitetest"
	"github.com/reqlock/reqlock/keyfuncs"
	"github.com/reqlock/reqlock/middleware"
	"github.com/reqlock/reqlock/middleware/lock"
	"github.com/reqlock/reqlock/middleware/memlock"
	"github.com/reqlock/reqlock/middleware/preset"
	"github.com/reqlock/reqlock/middleware/replay"
)

const transfer, reorderedTransfer = `{"to":"bob","sum":5}`, `{"sum":5,"to":"bob"}`

var (
	asJSON    = sitetest.Set("Content-Type", "application/json")
	asBrowser = sitetest.Set("User-Agent", "Mozilla/5.0 (X11; Linux x86_64; rv:140.0) Gecko/20100101 Firefox/140.0")
	inNorth   = sitetest.Set("X-Workspace-ID", "north")
	inSouth   = sitetest.Set("X-Workspace-ID", "south")
)

// encoding/json/v2 writes the members of a map in a new order each time.
func TestDoubleClicksWithAnEncodedMapDebitOnce(t *testing.T) {
	const doubleClicks = 40
	eachLocker(t, func(t *testing.T, first, second lock.Locker) {
		for name, route := range routers {
			b := startBank(t, route, [2]lock.Locker{first, second}, preset.DoubleClickConfig{User: user, Resource: keyfuncs.Const(name)})

			for i := range doubleClicks {
				var clicks sync.WaitGroup
				for pod := range b.pods {
					body, err := json.Marshal(map[string]any{"to": "bob", "sum": i, "currency": "EUR", "note": "rent"})
					require.NoError(t, err)
					clicks.Go(func() { assert.Equal(t, http.StatusOK, b.click(pod, string(body), asJSON).Code) })
				}
				clicks.Wait()
			}
			assert.EqualValues(t, doubleClicks, b.debits.Load(), name)
		}
	})
}

func TestOrderOfMembersCountsForABrowserAndWithAnIdempotencyKey(t *testing.T) {
	b := startLocalBank(t, withdrawals)
	b.click(0, transfer, asJSON, asBrowser)
	assert.Equal(t, "debit 2", b.click(1, reorderedTransfer, asJSON, asBrowser).Body.String())

	keyed := sitetest.Set("Idempotency-Key", "k")
	b.click(0, transfer, asJSON, keyed)
	assert.Equal(t, http.StatusUnprocessableEntity, b.click(1, reorderedTransfer, asJSON, keyed).Code)
}

func TestClickForAnotherTenantRuns(t *testing.T) {
	eachBank(t, func(t *testing.T, b *bank) {
		assert.Equal(t, "debit 1", b.click(0, "5", inNorth).Body.String())
		assert.Equal(t, "debit 2", b.click(1, "5", inSouth).Body.String())
		assert.Equal(t, "debit 1", b.click(1, "5", inNorth).Body.String())
	})
}

func TestChatSharesAnAnswerWithReorderedJSONButNotWithAnotherTenant(t *testing.T) {
	bubble.Test(t, func(t *testing.T) {
		var calls atomic.Int32
		b := new(bank)
		for _, locks := range bubbleLockers["redislock"](t) {
			b.pods = append(b.pods, chatPod(t, locks, nil, func(w http.ResponseWriter, _ *http.Request) {
				writeWord(w, fmt.Sprint("answer ", calls.Add(1)))
				time.Sleep(time.Second)
				writeDone(w)
			}))
		}

		first := b.begin(0, `{"text":"hi","model":"small"}`, asJSON, inNorth)
		reordered := b.begin(1, `{"model":"small","text":"hi"}`, asJSON, inNorth)
		otherTenant := b.click(1, `{"text":"hi","model":"small"}`, asJSON, inSouth)

		assert.Contains(t, (<-first).Body.String(), "answer 1")
		assert.Contains(t, (<-reordered).Body.String(), "answer 1")
		assert.Contains(t, otherTenant.Body.String(), "answer 2")
		assert.EqualValues(t, 2, calls.Load())
	})
}

// An entrySpy notes the Entry that the guard looks up.
type entrySpy struct {
	*replay.Recorder
	entry middleware.Entry
}

func (s *entrySpy) Replay(w http.ResponseWriter, r *http.Request, e middleware.Entry) error {
	s.entry = e
	return s.Recorder.Replay(w, r, e)
}

// The expected values come from release 0.28.0. If one changes, pods miss the records of that release.
func TestStoredFingerprintsAreStable(t *testing.T) {
	type changes = []sitetest.Change
	keyed := changes{asJSON, inNorth, sitetest.Set("Idempotency-Key", "k")}
	prefixed := changes{asJSON, inNorth, sitetest.Set("X-Idempotency-Key", "k")}
	form := changes{sitetest.Set("Content-Type", "application/x-www-form-urlencoded")}

	for name, tt := range map[string]struct {
		body       string
		changes    changes
		name, work string
	}{
		"Payments":                    {transfer, keyed, "PdD2Xd9EX00oPEVe0QByMPAaLELMFhs8jZ8TJDlDd24", "v210i5h353K1bnFWS7PgRh1EjtnmIxF_WODA9vHo9WE"},
		"Payments, X-Idempotency-Key": {transfer, prefixed, "PdD2Xd9EX00oPEVe0QByMPAaLELMFhs8jZ8TJDlDd24", "v210i5h353K1bnFWS7PgRh1EjtnmIxF_WODA9vHo9WE"},
		"Chat":                        {transfer, keyed, "wrsmFRrzj2T9GadiJ56b15Nj7gX1PH2iQrltQFyvBDI", "-PNMXp6m6vaALkw4NcZzHYX60a3t5KPHHEklfoLjHvY"},
		"Chat, X-Idempotency-Key":     {transfer, prefixed, "wrsmFRrzj2T9GadiJ56b15Nj7gX1PH2iQrltQFyvBDI", "-PNMXp6m6vaALkw4NcZzHYX60a3t5KPHHEklfoLjHvY"},
		"DoubleClick":                 {transfer, keyed, "_dtzdh07p099eVD5Rgzg5exi8zqO14ChSPkbY_UDoAE", "rkUdvTJKUn7WQRHdx_qcQqOWntBBmVNwiO69SCldJXA"},
		"DoubleClick, browser":        {transfer, changes{asJSON, asBrowser}, "rkUdvTJKUn7WQRHdx_qcQqOWntBBmVNwiO69SCldJXA", "rkUdvTJKUn7WQRHdx_qcQqOWntBBmVNwiO69SCldJXA"},
		"DoubleClick, sorted JSON":    {`{"sum":5,"to":"bob"}`, changes{asJSON}, "hD0BBU2FPcsyzYnLGWVI_oleGZwcabbgV4prIDAb0og", "hD0BBU2FPcsyzYnLGWVI_oleGZwcabbgV4prIDAb0og"},
		"DoubleClick, form":           {"to=bob&sum=5", form, "WgCTSTDvBQfVDULN-d6kmLq440niYgeotyWXiXxrbxA", "WgCTSTDvBQfVDULN-d6kmLq440niYgeotyWXiXxrbxA"},
	} {
		presetName, _, _ := strings.Cut(name, ",")
		spy := new(entrySpy)
		opts := []middleware.Option{middleware.WithReplay(spy), middleware.WithObserver(new(guardtest.Events).Observe)}

		var guard *middleware.Guard
		var err error
		switch presetName {
		case "Payments":
			spy.Recorder = replay.New(nil, time.Hour, replay.WithRequiredKey())
			guard, err = preset.Payments(memlock.New(), payments, opts...)
		case "Chat":
			spy.Recorder = replay.New(nil, time.Hour)
			guard, err = preset.Chat(memlock.New(), preset.ChatConfig{User: user, Session: keyfuncs.Path}, opts...)
		default:
			spy.Recorder = replay.New(nil, time.Hour, replay.WithUnkeyed(time.Minute), replay.WithPrivate())
			guard, err = preset.DoubleClick(memlock.New(), withdrawals, opts...)
		}
		require.NoError(t, err)

		b := &bank{pods: []http.Handler{routers["httplock"](guard, counting())}}
		b.click(0, tt.body, tt.changes...)
		assert.Equal(t, tt.name, spy.entry.Name, name)
		assert.Equal(t, tt.work, spy.entry.Work, name)
	}
}
