package node

import (
	"cmp"
	"context"
	"slices"
	"strings"
	"sync"
	"time"

	"github.com/reqlock/reqlock/internal/base/lag"
	"github.com/reqlock/reqlock/internal/redis/redisconn"
)

const (
	// pingInterval leaves most of a grace period for the restoration of claims.
	pingInterval = 2 * time.Second

	// maxSuccessors exceeds the number of servers behind any usual proxy.
	maxSuccessors = 64
)

// A watcher finds the new server after a restart or a failover, even if the process is idle.
type watcher struct {
	mu         sync.Mutex
	until      time.Time   // the end of the PINGs
	timer      *time.Timer // nil unless a PING is due or running
	stopped    bool
	successors []string // IDs of the latest new servers, the oldest first
}

// Watch makes the process notice a restart or a failover at least until the given time.
// Its PINGs bypass the application's hooks, and report no outage.
func (srv *Server) Watch(until time.Time) {
	w := &srv.watcher
	w.mu.Lock()
	defer w.mu.Unlock()

	if until.After(w.until) {
		w.until = until
	}
	if w.timer == nil && !w.stopped {
		w.timer = time.AfterFunc(pingInterval, func() { srv.running.Go(srv.ping) })
	}
}

// ping tests a connection, and checks for a restart if any connection has been closed.
func (srv *Server) ping() {
	defer srv.watcher.scheduleNext()

	// The breaker's probes find a new server too. A PING could use up a late connection, which requests need.
	// A server that only refuses writes gets rare probes, so it still needs the PING.
	unreachable := srv.down.Load() && !srv.refuses()
	if srv.Breaker.Open.IsSet() || unreachable {
		return
	}

	ctx, cancel := lag.WithTimeout(context.Background(), srv.env.Timeouts.Call)
	defer cancel()
	pingErr := srv.restarts.client.Ping(ctx).Err() // A failure closes the connection.

	var checkErr error
	if !srv.restartChecked() && !srv.env.Closed() {
		checkErr = (<-srv.sharedRestartCheck()).Err
	}
	srv.CheckFailover(cmp.Or(pingErr, checkErr))
}

func (w *watcher) scheduleNext() {
	w.mu.Lock()
	defer w.mu.Unlock()

	if w.stopped || time.Now().After(w.until) {
		w.timer = nil
		return
	}
	w.timer.Reset(pingInterval)
}

// stop prevents further PINGs. It does not wait for a running one.
func (w *watcher) stop() {
	w.mu.Lock()
	defer w.mu.Unlock()

	w.stopped = true
	if w.timer != nil {
		w.timer.Stop()
	}
}

// addSuccessor records a server that has replaced another, and reports whether that server is new.
// A proxy can alternate between the same servers, and each change looks like a restart.
func (w *watcher) addSuccessor(info redisconn.Info) (isNew bool) {
	id := info.Field("run_id") + info.Field("master_replid") // The second changes with each promotion.
	if id == "" {
		return true
	}

	w.mu.Lock()
	defer w.mu.Unlock()

	if slices.Contains(w.successors, id) {
		return false
	}
	if len(w.successors) == maxSuccessors {
		w.successors = slices.Delete(w.successors, 0, 1)
	}
	w.successors = append(w.successors, strings.Clone(id)) // id can be a part of the whole reply
	return true
}
