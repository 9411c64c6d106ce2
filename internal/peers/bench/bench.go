package main

import (
	"context"
	"crypto/rand"
	"errors"
	"fmt"
	"io"
	"time"
)

// A bench runs scenarios on one redis-server.
type bench struct {
	server *server
	scale  scale
	pool   int // value for setup.pool
}

// A scale sets the duration and the size of each scenario, per peer.
type scale struct {
	contended   time.Duration
	http        time.Duration
	connections [2]int // HTTP connections
	pairs       int    // rounds of the paired comparison
	crowd       int
	crowdWait   time.Duration // how long each caller of scenario f waits
	timeout     time.Duration // extra time for calls that still wait at the end
}

var (
	fullScale = scale{
		contended: 3 * time.Second, http: 2 * time.Second,
		connections: [2]int{64, 640}, pairs: 40,
		crowd: 5_000, crowdWait: 10 * time.Second,
		timeout: 6 * time.Second,
	}
	quickScale = scale{
		contended: 100 * time.Millisecond, http: 30 * time.Millisecond,
		connections: [2]int{2, 8}, pairs: 2,
		crowd: 100, crowdWait: 300 * time.Millisecond,
		timeout: 600 * time.Millisecond,
	}
)

// task returns a task with a unique key prefix.
func (b *bench) task(p peer, load string) task {
	return task{Peer: p.name, Redis: b.server.addr, TTL: ttl, Pool: b.pool, NoLoop: b.server.noLoop(), Load: load, Timeout: b.scale.timeout, Name: "bench:" + rand.Text()}
}

var errTooLong = errors.New("the scenario timed out")

// run starts a worker for each task, calls do to control the workers, and then stops them.
func (b *bench) run(ctx context.Context, tasks []task, do func(context.Context, *workerGroup) error) error {
	ctx, cancel := context.WithTimeoutCause(ctx, 2*time.Minute, errTooLong)
	defer cancel()
	workers, err := startWorkers(ctx, tasks...)
	if err != nil {
		return err
	}
	if err := do(ctx, workers); err != nil {
		cancel()
		_ = workers.close()
		return err
	}
	return workers.close()
}

// A row holds the samples of one peer in one scenario, one sample for each run.
type row struct {
	peer    peer
	samples []sample
}

// rows runs the scenarios. For each scenario, it returns one row for each peer that takes part.
func (b *bench) rows(ctx context.Context, c config, progress io.Writer) ([][]row, error) {
	all := make([][]row, len(c.scenarios))
	for i, s := range c.scenarios {
		for _, p := range c.peers {
			if guards[p.name] != nil || !s.http {
				all[i] = append(all[i], row{peer: p})
			}
		}
		if s.http {
			all[i] = append(all[i], row{peer: peer{name: allFeatures}}, row{peer: peer{name: unguarded}})
		}
		if s.limited {
			all[i] = append(all[i], row{peer: limit})
		}
	}
	for run := range c.runs {
		for i, s := range c.scenarios {
			for j := range all[i] {
				// Each run starts with a different peer.
				r := &all[i][(j+run)%len(all[i])]
				fmt.Fprintf(progress, "run %d of %d: %s, %s\n", run+1, c.runs, s.id, r.peer.name)
				sample, err := s.measure(ctx, b, r.peer)
				if err != nil {
					return nil, fmt.Errorf("%s, %s: %w", s.id, r.peer.name, err)
				}
				r.samples = append(r.samples, sample)
			}
		}
	}
	return all, nil
}
