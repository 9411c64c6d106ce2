package middleware

import (
	"fmt"

	"github.com/reqlock/reqlock/internal/base"
	"github.com/reqlock/reqlock/internal/guard/degrade"
)

// WithResponseMemory bounds the bytes that this guard buffers for [WithJoin], [WithReplay] and
// [WithResume]. At the bound, a request that would buffer a new response is rejected as
// [Unavailable] before its claim, so a retry is safe. Running handlers continue and can exceed the
// bound, because their records must not be lost.
//
// By default, all guards share a quarter of the process's memory limit. That limit is the smallest
// of GOMEMLIMIT, the limit of the cgroup and the memory of the machine. The minimum is 1 MiB.
func WithResponseMemory(bytes int64) Option {
	err := base.ErrorIf(bytes < 1<<20, "middleware: WithResponseMemory: %d bytes: must be at least 1 MiB", bytes)
	return base.Option(err, func(c *config) { c.responseMemory = bytes })
}

var responseMemoryFull = degrade.Problem{Feature: degrade.Guard, Cause: "response_memory_full",
	Message: "requests are rejected because the memory for responses is full; " +
		"raise WithResponseMemory or the memory limit, and disconnect stalled clients with a write timeout"}

// buffersResponse reports whether the response will be shared, recorded or logged.
func (req *request) buffersResponse() bool {
	return req.run != nil || req.entry != nil || req.stream != nil
}

// admit rejects a request that would buffer a response while the memory for responses is full.
func (req *request) admit() error {
	g := req.guard
	if !req.buffersResponse() || !g.responses.Full() {
		return nil
	}

	err := fmt.Errorf("middleware: responses occupy %d bytes or more", g.responses.Limit())
	g.problems.Report(req.ctx, responseMemoryFull, err)
	return deny(Unavailable, "the server is buffering too many responses", err)
}
