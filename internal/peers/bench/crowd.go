package main

import (
	"context"
	"sync"
	"time"
)

// crowd makes all goroutines request the same key concurrently, once each. A call that times out
// does not count as a failure.
func (w *worker) crowd() {
	<-w.instructions
	before := w.counter.sent.Load()
	start := time.Now()
	var returned, all sync.WaitGroup
	returned.Add(w.Goroutines)
	for range w.Goroutines {
		all.Go(func() {
			ctx, cancel := context.WithTimeout(context.Background(), w.Time)
			defer cancel()
			t, err := w.acquire(ctx)
			returned.Done()
			switch {
			case err == nil:
				time.Sleep(w.Hold)
				w.release(t)
			case ctx.Err() == nil:
				w.fail(err)
			}
		})
	}
	returned.Wait()
	w.report.Took = time.Since(start)
	all.Wait()
	w.report.Sent = w.counter.sent.Load() - before
}

// crowding measures many callers that request one key through a small connection pool.
func crowding(ctx context.Context, b *bench, p peer) (s sample, err error) {
	t := b.task(p, "crowd")
	t.Goroutines, t.Pool = b.scale.crowd, 10
	t.Hold, t.Time = time.Millisecond, b.scale.crowdWait
	err = b.run(ctx, []task{t}, func(ctx context.Context, workers *workerGroup) error {
		workers.send(0, "go")
		reports, err := workers.reports(ctx)
		if err != nil {
			return err
		}
		holds, r := s.check(reports), reports[0]
		var late, unlocks []float64
		for _, w := range r.FailedWaits {
			if over := w - t.Time.Nanoseconds(); over >= 0 {
				late = append(late, milliseconds(over))
			}
		}
		for _, h := range holds {
			unlocks = append(unlocks, milliseconds(h.Released-h.To))
		}
		served := float64(len(holds))
		s.figures = []float64{
			100 * served / float64(t.Goroutines), r.Took.Seconds(),
			quantile(late, 1), quantile(unlocks, 1), float64(r.Sent) / served,
		}
		return nil
	})
	return s, err
}
