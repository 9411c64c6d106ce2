package main

import (
	"encoding/json"
	"os/exec"
	"strings"
	"testing"
	"time"

	"github.com/reqlock/reqlock/internal/e2e/chaos/history"
	"github.com/reqlock/reqlock/internal/testkit/proctest"
	"github.com/reqlock/reqlock/internal/testkit/redistest"
)

const podCount = 3

// A pod is a process of the pod command, with its own proxy to each server.
type pod struct {
	*proctest.Process
	t      testing.TB
	links  []*redistest.Proxy
	linkTo map[string]*redistest.Proxy // by the server's address
	addr   string

	killed, shutDown history.Time // times of the latest kill and the latest shutdown
}

func startPod(t testing.TB, config history.PodConfig, servers []string) *pod {
	config.Listen = redistest.FreeAddr(t)
	p := &pod{t: t, addr: config.Listen, linkTo: make(map[string]*redistest.Proxy)}
	config.Proxies = make(map[string]string)
	for _, addr := range servers {
		link := redistest.NewProxy(t, addr)
		p.links, config.Proxies[addr] = append(p.links, link), link.Addr()
		p.linkTo[addr] = link
	}
	argument, err := json.Marshal(config)
	if err != nil {
		t.Fatal(err)
	}
	binary := proctest.Build(t, "github.com/reqlock/reqlock/internal/e2e/chaos/pod")
	p.Process = proctest.Start(t, exec.Command(binary, string(argument)))
	p.awaitListener()
	return p
}

func (p *pod) awaitListener() { p.WaitFor("listening") }

// restartAfterShutdown waits until a terminated pod has exited by itself, and starts it again.
func (p *pod) restartAfterShutdown() {
	select {
	case <-p.Exited():
	case <-time.After(time.Minute):
		p.t.Fatal("a pod did not shut down")
	}
	if code := p.ExitCode(); code != 0 {
		p.t.Fatalf("a pod shut down with status %d", code)
	}
	p.shutDown = history.Now()
	p.Restart()
	p.awaitListener()
}

// crashed reports whether the process or one of its requests has panicked.
// net/http does not log the handler's deliberate http.ErrAbortHandler.
func (p *pod) crashed() bool { return strings.Contains(p.Output(), "\ngoroutine ") }
