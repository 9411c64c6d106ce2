package main

import (
	"context"
	"encoding/json"
	"errors"
	"fmt"
	"io"
	"os"
	"os/exec"
	"sync"
)

// A workerGroup holds the workers of one run of a scenario. Each worker is a child process that
// runs this program.
type workerGroup struct {
	workers     []*exec.Cmd
	inputs      []io.WriteCloser
	events      chan event
	readers     sync.WaitGroup
	stopReading context.CancelFunc // unblocks the readers when nothing receives from events
}

// An event is a message from one worker.
type event struct {
	from int
	message
	err error // set if the worker has exited
}

// startWorkers starts a worker for each task and waits until all workers are ready. The workers
// are killed when ctx is done, and they exit when this process exits.
func startWorkers(ctx context.Context, tasks ...task) (*workerGroup, error) {
	reading, stopReading := context.WithCancel(ctx)
	g := &workerGroup{events: make(chan event), stopReading: stopReading}
	for i, t := range tasks {
		if err := g.start(ctx, reading, i, t); err != nil {
			return nil, errors.Join(fmt.Errorf("start a worker: %w", err), g.close())
		}
	}
	for range tasks {
		if _, err := g.next(ctx, "ready"); err != nil {
			return nil, errors.Join(err, g.close())
		}
	}
	return g, nil
}

func (g *workerGroup) start(ctx, reading context.Context, i int, t task) error {
	self, err := os.Executable()
	if err != nil {
		return err
	}
	raw, err := json.Marshal(t)
	if err != nil {
		return err
	}
	cmd := exec.CommandContext(ctx, self, workerFlag, string(raw))
	cmd.Stderr = os.Stderr
	in, err := cmd.StdinPipe()
	if err != nil {
		return err
	}
	out, err := cmd.StdoutPipe()
	if err != nil {
		return err
	}
	if err := cmd.Start(); err != nil {
		return err
	}
	g.workers, g.inputs = append(g.workers, cmd), append(g.inputs, in)
	g.readers.Go(func() {
		for decoder, err := json.NewDecoder(out), error(nil); err == nil; {
			e := event{from: i}
			err = decoder.Decode(&e.message)
			e.err = err
			select {
			case g.events <- e:
			case <-reading.Done():
			}
		}
	})
	return nil
}

// send sends an instruction to one worker. It ignores a write error, because the error means that
// the worker has exited, which next reports.
func (g *workerGroup) send(worker int, instruction string) {
	_, _ = io.WriteString(g.inputs[worker], instruction+"\n")
}

// next returns the next event. It returns an error if the event is not of the expected kind.
func (g *workerGroup) next(ctx context.Context, expected string) (event, error) {
	select {
	case e := <-g.events:
		if e.err != nil {
			return e, fmt.Errorf("a worker has exited: %w", e.err)
		}
		if e.Kind != expected {
			return e, fmt.Errorf("a worker sent %q, want %q", e.Kind, expected)
		}
		return e, nil
	case <-ctx.Done():
		return event{}, context.Cause(ctx)
	}
}

// reports waits for the report of each worker.
func (g *workerGroup) reports(ctx context.Context) ([]report, error) {
	all := make([]report, len(g.workers))
	for range all {
		e, err := g.next(ctx, "report")
		if err != nil {
			return nil, err
		}
		all[e.from] = e.Report
	}
	return all, nil
}

// close stops the workers and waits until they exit.
func (g *workerGroup) close() error {
	g.stopReading()
	for _, in := range g.inputs {
		_ = in.Close()
	}
	g.readers.Wait()
	var errs []error
	for _, cmd := range g.workers {
		if err := cmd.Wait(); err != nil {
			errs = append(errs, fmt.Errorf("worker: %w", err))
		}
	}
	return errors.Join(errs...)
}
