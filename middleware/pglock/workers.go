package pglock

import (
	"context"
	"sync"
)

// workers owns the background goroutines of a Locker or a Store.
type workers struct {
	lifetime context.Context
	cancel   context.CancelFunc
	running  sync.WaitGroup
}

func newWorkers() *workers {
	w := new(workers)
	w.lifetime, w.cancel = context.WithCancel(context.Background())
	return w
}

// start must not be called concurrently with stop, except by a worker.
func (w *workers) start(run func(context.Context)) { w.running.Go(func() { run(w.lifetime) }) }

func (w *workers) stop() {
	w.cancel()
	w.running.Wait()
}
