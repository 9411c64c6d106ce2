package simulation_test

import (
	"fmt"
	"log/slog"
	"maps"
	"regexp"
	"slices"
	"strings"
	"testing"
	"time"
)

// A history is the record of a simulation. Its methods need the simulation's mutex.
type history struct {
	start      time.Time
	lines      []line
	violations map[*chat][]string // The key nil stands for the pods.
	counts     map[string]int     // effects, faults and excuses
}

type line struct {
	chat *chat // nil if the line concerns all chats
	at   time.Time
	text string
}

func newHistory() history {
	return history{start: time.Now(), violations: map[*chat][]string{}, counts: map[string]int{}}
}

func (h *history) logf(c *chat, format string, args ...any) {
	h.lines = append(h.lines, line{c, time.Now(), fmt.Sprintf(format, args...)})
}

func (h *history) violation(c *chat, format string, args ...any) {
	h.logf(c, "VIOLATION: "+format, args...)
	h.violations[c] = append(h.violations[c], fmt.Sprintf(format, args...))
}

// violationUnless reports a violation if the excuse is empty.
func (h *history) violationUnless(excuse string, c *chat, format string, args ...any) {
	if excuse == "" {
		h.violation(c, format, args...)
		return
	}
	h.counts["excuse: "+excuse]++
	h.logf(c, "EXCUSED: %s, because %s", fmt.Sprintf(format, args...), excuse)
}

// of returns the lines of a chat, and all faults from shortly before its first line.
func (h *history) of(c *chat) string {
	first := slices.IndexFunc(h.lines, func(l line) bool { return l.chat == c })
	from := h.lines[first].at.Add(-30 * time.Second)

	var text strings.Builder
	for _, l := range h.lines {
		if l.chat == c || (l.chat == nil && l.at.After(from)) {
			fmt.Fprintf(&text, "%9.4f %s\n", l.at.Sub(h.start).Seconds(), l.text)
		}
	}
	return text.String()
}

// report prints the violations. The name of the test has the seed.
func (s *simulation) report() {
	s.mu.Lock()
	defer s.mu.Unlock()
	for c, violations := range s.violations {
		s.t.Errorf("history of %v:\n%s\n%s has these violations:\n%s", c, s.history.of(c), s.t.Name(), strings.Join(violations, "\n"))
	}
	if testing.Verbose() {
		for _, name := range slices.Sorted(maps.Keys(s.counts)) {
			s.t.Logf("%4d %s", s.counts[name], name)
		}
	}
}

// logger returns a logger that adds a pod's warnings to the histories of their chats.
func (s *simulation) logger(p *pod) *slog.Logger {
	omitTime := func(_ []string, a slog.Attr) slog.Attr {
		if a.Key == slog.TimeKey {
			return slog.Attr{}
		}
		return a
	}
	return slog.New(slog.NewTextHandler(podOutput{s, p}, &slog.HandlerOptions{ReplaceAttr: omitTime}))
}

type podOutput struct {
	s   *simulation
	pod *pod
}

var chatID = regexp.MustCompile(`chat\d+`)

func (o podOutput) Write(data []byte) (int, error) {
	text := strings.TrimSpace(string(data))
	c := o.s.chats[chatID.FindString(text)]
	o.s.locked(func() {
		switch {
		case strings.Contains(text, "panic"):
			o.s.violation(c, "%v has panicked: %s", o.pod, text)
		case c != nil && o.pod.alive():
			o.s.logf(c, "%v logs %s", o.pod, text)
		}
	})
	return len(data), nil
}
