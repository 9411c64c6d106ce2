package main

import (
	"bytes"
	"context"
	"crypto/rand"
	"encoding/json"
	"fmt"
	"io"
	"net/http"
	"sync"
	"sync/atomic"
	"time"

	"github.com/reqlock/reqlock/internal/e2e/chaos/history"
)

// killSlotHolder kills a pod that holds all slots of a pool, and waits until the other pods hold
// them all. Only this fault uses that pool, so no other fault can delay the slots.
func (h *harness) killSlotHolder() history.Fault {
	victim := h.pods[0]
	held, stop := h.holdSlots(victim)
	await(h.t, "a pod to hold all slots", func() bool { return held.Load() == history.PoolSize })
	f := history.Fault{Name: "kill the holder of all slots", KilledPods: []int{0}}
	f.From = history.Now()
	victim.Kill()
	victim.killed = history.Now()
	stop()

	held, stop = h.holdSlots(h.pods[1:]...)
	// The time is measured as in awaitService.
	for waited := time.Duration(0); held.Load() < history.PoolSize && f.Stuck == nil; waited += pollInterval {
		before := history.Now()
		pace(pollInterval)
		if now := history.Now(); now-before > machineStall && now-f.From < time.Minute {
			waited = 0
		}
		if waited > history.TTL+machineStall {
			f.Stuck = []string{"a slot of the killed pod"}
		}
	}
	h.t.Logf("%d of %d slots were in use again %.2fs after their pod was killed; the TTL is %v",
		held.Load(), history.PoolSize, (history.Now() - victim.killed).Seconds(), history.TTL)
	stop()

	victim.Restart()
	victim.awaitListener()
	f.To = history.Now()
	f.Stuck = append(f.Stuck, h.awaitService(h.backend.recovery)...)
	f.Recovery = history.Now() - f.To
	return f
}

// holdSlots keeps one long request per slot running on pods, and counts those that have a slot.
func (h *harness) holdSlots(pods ...*pod) (held *atomic.Int64, stop func()) {
	ctx, cancel := context.WithCancel(context.Background())
	body, _ := json.Marshal(history.Body{Steps: int(time.Minute / history.StepTime)}) // cannot fail for this type
	held = new(atomic.Int64)
	var clients sync.WaitGroup
	for i := range history.PoolSize {
		clients.Go(func() {
			for ; ctx.Err() == nil; time.Sleep(pollInterval) {
				url := fmt.Sprintf("http://%s/%s/%s", pods[i%len(pods)].addr, history.LongSlots, rand.Text())
				r, _ := http.NewRequestWithContext(ctx, http.MethodPost, url, bytes.NewReader(body)) // the URL is valid
				r.Header.Set("User", "ann")
				resp, err := http.DefaultClient.Do(r)
				if err != nil {
					continue
				}
				if resp.StatusCode == http.StatusOK {
					held.Add(1)
					_, _ = io.Copy(io.Discard, resp.Body)
					held.Add(-1)
				}
				_ = resp.Body.Close()
			}
		})
	}
	return held, func() {
		cancel()
		clients.Wait()
	}
}
