//go:build !premerge

package agent_test

import (
	"testing"

	"github.com/stretchr/testify/assert"
)

func TestShutdownDoesNotWaitForTheRunOfAnotherPod(t *testing.T) {
	s := newSite(t)
	a, c := s.startPod(), s.chat("ann")
	model := c.hold("model", 1)
	c.start(a, c.message("a", "ticket"))
	model.await()

	b := s.startPod()
	relayed := c.open(b)
	relayed.awaitEvent("0: a")
	b.drain()
	assert.Zero(t, b.ExitCode())

	model.release()
	assert.Equal(t, "done", relayed.wait().states())
	assert.Equal(t, counts{"model": 2, "ticket": 1}, c.counts())
}

func TestPageFollowsAndStopsARunThatThePodHasStarted(t *testing.T) {
	s := newSite(t)
	a, b, c := s.startPod(), s.startPod(), s.chat("ann")
	model := c.hold("model", 2)
	c.add(a, c.message("a", "ticket ticket"))
	model.await()

	tabs := []*tab{c.open(a), c.open(b)}
	tabs[0].awaitEvent("1: a")
	tabs[1].awaitEvent("1: a")
	c.add(b, stop("s"))
	assert.Equal(t, "stop", tabs[0].wait().last().Kind)
	assert.Equal(t, "stop", tabs[1].wait().last().Kind)

	s.awaitFinished()
	assert.Equal(t, counts{"model": 2, "ticket": 1}, c.counts())
	for _, p := range []*pod{a, b} {
		p.drain()
		assert.Zero(t, p.ExitCode())
		assert.NotRegexp(t, "panic|abort", p.Output())
	}
}

func TestPausedPodChangesNothingWhenItWakes(t *testing.T) {
	s := newSite(t)
	a := s.startPod()
	model, tool, save := s.chat("model"), s.chat("tool"), s.chat("save")
	chats := []*chat{model, tool, save}
	holds := []*hold{model.hold("model", 1), tool.hold("ticket", 1), save.holdSave(a, "answer")}
	for i, c := range chats {
		tab := c.start(a, c.message("a", "ticket mail"))
		holds[i].await()
		tab.close()
	}

	b := s.startPod()
	a.Pause()
	holds[0].release()
	holds[1].release()
	var before []view
	for _, c := range chats {
		before = append(before, c.open(b).wait())
	}

	holds[2].release()
	a.Resume()
	a.drain()
	assert.Zero(t, a.ExitCode())
	for i, c := range chats {
		assert.Equal(t, before[i], c.awaitRest(b), c.user)
		assert.Equal(t, 1, c.counts()["ticket"], c.user)
	}
	assert.Equal(t, "unknown approval", before[1].states())
}
