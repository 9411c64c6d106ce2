// Package runlink carries the messages and responses of package join between processes,
// and stores the logs of package resume.
//
// In join, a run's name is its lock token, which contains the address of its process's inbox.
package runlink

import (
	"context"
	"errors"
	"fmt"
	"slices"
	"sync"
	"time"

	"github.com/reqlock/reqlock/internal/runs"
	"github.com/reqlock/reqlock/middleware/redislock/internal/inbox"
	"github.com/reqlock/reqlock/middleware/redislock/internal/node"
	"github.com/reqlock/reqlock/middleware/redislock/internal/route"
	"github.com/reqlock/reqlock/middleware/redislock/internal/wire"
)

var errNoAddress = errors.New("redislock: no such run")

type link struct {
	router *route.Router
	hub    *inbox.Hub

	mu        sync.Mutex
	receivers []runs.Receiver
}

// New returns a Link and makes it the message handler of the router's inboxes.
func New(router *route.Router) runs.Link {
	l := &link{router: router, hub: &router.Env.Inboxes}
	l.hub.OnMessage = l.deliver
	return l
}

func (l *link) AddReceiver(r runs.Receiver) {
	l.mu.Lock()
	defer l.mu.Unlock()
	l.receivers = append(l.receivers, r)
}

func (l *link) Timeout() time.Duration { return l.router.Env.Timeouts.Step }

func (l *link) Here(run string) bool {
	address, _, _ := inbox.ParseToken(run)
	return l.hub.Owns(address)
}

func (l *link) Stream(key, name string) runs.Stream { return l.newStream(key, name) }

func (l *link) newStream(key, name string) *stream {
	return &stream{router: l.router, key: wire.Key(l.router.Env.Prefix, key, ":lock:"+name)}
}

func (l *link) Send(ctx context.Context, m runs.Message) error {
	address, _, ok := inbox.ParseToken(m.Run)
	if !ok {
		return errNoAddress
	}
	var subscribers int64
	err := l.newStream(m.Key, m.Run).do(ctx, l.router.Env.Timeouts.Step, func(ctx context.Context, srv *node.Server) (err error) {
		subscribers, err = srv.StreamWriter.Publish(ctx, l.hub.Prefix+address, m.Run+" "+m.Text).Result()
		return err
	})
	if err == nil && subscribers == 0 && !l.router.IsCluster { // a Cluster node counts only its own subscribers
		return fmt.Errorf("redislock: %w", runs.ErrUnheard)
	}
	return err
}

func (l *link) deliver(run, text string) {
	l.mu.Lock()
	receivers := l.receivers
	l.mu.Unlock()
	_, work, ok := inbox.ParseToken(run)
	m := runs.Message{Run: run, Text: text}
	if ok && len(receivers) > 0 && !slices.ContainsFunc(receivers, func(r runs.Receiver) bool { return r.Receive(m, work) }) {
		receivers[0].Refuse(m)
	}
}
