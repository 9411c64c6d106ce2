package detach

import (
	"context"
	"time"

	"github.com/reqlock/reqlock/internal/guard"
	"github.com/reqlock/reqlock/internal/response/respwriter"
)

// shortWait is the longest wait in a shared queue that does not show a backlog.
const shortWait = time.Second

// BeginWait announces that ctx waits in a queue that all users share. After shortWait, and until
// end is called, the default holds no disconnect back. Otherwise the calls of clients that have left, and of
// their retries, could keep the queue full for good.
func BeginWait(ctx context.Context) (end func()) {
	delayer, ok := ctx.Value(respwriter.DelayerKey{}).(respwriter.Delayer)
	inBackground := ctx.Done() == nil           // Cancelling the handler would not end such a wait.
	hasOption := guard.From(ctx).OutlastsClient // An inner guard's option can depend on an outer guard's default.
	if !ok || inBackground || hasOption {
		return func() {}
	}

	ended := make(chan struct{})
	backlog := time.AfterFunc(shortWait, func() {
		select {
		case <-delayer.Left():
			delayer.Pass()
		case <-ended:
		}
	})
	return func() {
		backlog.Stop()
		close(ended)
	}
}
