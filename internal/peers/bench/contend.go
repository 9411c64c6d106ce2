package main

import (
	"context"
	"slices"
	"sync"
	"time"
)

// contend locks and unlocks the key for the Time of the task. Calls that still wait at the end can
// finish, because the longest waits matter most.
func (w *worker) contend() {
	<-w.instructions
	before := w.counter.sent.Load()
	end := time.Now().Add(w.Time)
	ctx, cancel := context.WithDeadline(context.Background(), end.Add(w.Timeout))
	defer cancel()
	var all sync.WaitGroup
	for range w.Goroutines {
		all.Go(func() {
			for time.Now().Before(end) {
				if !w.lock(ctx) {
					time.Sleep(time.Millisecond) // avoids a busy loop after a failure
				}
			}
		})
	}
	all.Wait()
	w.report.Sent = w.counter.sent.Load() - before
}

// An outcome is the combined result of the workers that ran contend.
type outcome struct {
	sample
	holds       []hold // all holds
	failedWaits []int64
	timed       []hold // the holds that began within the Time of the task
	sent, all   int64  // commands that the workers sent, and that Redis ran
}

// contend runs tasks with the load "contend". All tasks must have the same Time.
func (b *bench) contend(ctx context.Context, tasks ...task) (o outcome, err error) {
	err = b.run(ctx, tasks, func(ctx context.Context, workers *workerGroup) error {
		before, err := b.server.calls(ctx)
		if err != nil {
			return err
		}
		start := time.Now()
		for i := range tasks {
			workers.send(i, "go")
		}
		reports, err := workers.reports(ctx)
		if err != nil {
			return err
		}
		after, err := b.server.calls(ctx)
		if err != nil {
			return err
		}
		o.all = after - before
		for _, r := range reports {
			o.sent += r.Sent
			o.failedWaits = append(o.failedWaits, r.FailedWaits...)
		}
		o.holds = o.check(reports)
		o.timed = between(o.holds, start, start.Add(tasks[0].Time))
		return nil
	})
	return o, err
}

// contended measures 3 processes × 16 goroutines that compete for one key. The variable contention
// lists its figures.
func contended(ctx context.Context, b *bench, p peer) (sample, error) {
	const processes, goroutines = 3, 16
	t := b.task(p, "contend")
	t.Goroutines, t.Hold, t.Time = goroutines, time.Millisecond, b.scale.contended
	tasks := []task{t, t, t}
	if p.name == limit.name {
		t.Goroutines *= processes
		tasks = []task{t}
	}
	o, err := b.contend(ctx, tasks...)
	if err != nil {
		return o.sample, err
	}
	var waits, holds []float64
	for _, h := range o.holds {
		waits = append(waits, milliseconds(h.From-h.Requested))
		holds = append(holds, milliseconds(h.To-h.From))
	}
	for _, w := range o.failedWaits {
		waits = append(waits, milliseconds(w))
	}
	shares := make([]float64, len(tasks))
	for _, h := range o.timed {
		shares[h.process]++
	}
	// The wait of the last caller if callers are served in order of arrival.
	fairWait := (processes*goroutines - 1) * mean(holds)
	locks := float64(len(o.holds))
	o.figures = []float64{
		rate(o.timed, t.Time),
		quantile(waits, 0.5), quantile(waits, 0.99), quantile(waits, 1), quantile(waits, 0.99) / fairWait,
		float64(o.sent) / locks, float64(o.all) / locks,
		slices.Max(shares) / slices.Min(shares),
	}
	return o.sample, nil
}

func rate(holds []hold, d time.Duration) float64 { return float64(len(holds)) / d.Seconds() }
