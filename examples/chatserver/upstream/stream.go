package upstream

import (
	"bufio"
	"bytes"
	"cmp"
	"encoding/json"
	"errors"
	"io"
	"log/slog"
	"maps"
	"net/http"
	"slices"

	"github.com/tidwall/gjson"

	"github.com/reqlock/reqlock/examples/chatserver/chatapi"
)

const (
	maxEvent   = 32 << 20 // large enough for a generated image
	maxChoices = 4096
)

var errEventTooLarge = errors.New("an event is too large")

// relayStream forwards each event as it arrives, and aborts the response if the answer is incomplete.
func relayStream(w http.ResponseWriter, r *http.Request, body io.Reader) {
	out := chatapi.StartStream(w)
	if err := copyEvents(out, body); err != nil {
		if r.Context().Err() == nil {
			slog.Error("upstream stream ended before the answer was complete", "err", err)
		}
		out.Abort(r.Context())
	}
}

// copyEvents copies only whole events, so that an error event can follow. It returns nil if the
// upstream sends [DONE], or ends the stream cleanly after every choice has a finish_reason.
//
// It ignores write errors, because a retry may still need the answer. Otherwise the guard cancels
// the request's context.
func copyEvents(out io.Writer, body io.Reader) error {
	answer := progress{finished: make(map[int64]bool)}
	var event, data []byte
	lines := bufio.NewScanner(body)
	lines.Buffer(nil, maxEvent)
	lines.Split(scanRawLines)

	for lines.Scan() {
		event = append(event, lines.Bytes()...)
		if len(event) > maxEvent {
			return errEventTooLarge
		}
		line := bytes.TrimRight(lines.Bytes(), "\r\n")
		if value, ok := bytes.CutPrefix(line, []byte("data:")); ok {
			data = append(data, value...)
		}

		keepAlive := event[0] == ':' && len(line) < len(event)
		if len(line) == 0 || keepAlive {
			_, _ = out.Write(event)
			answer.add(data)
			if answer.done {
				return nil
			}
			event = event[:0]
			data = data[:0]
		}
	}

	// The last event counts even if its empty line is missing.
	answer.add(data)
	complete := answer.done || (lines.Err() == nil && answer.allFinished())
	if !complete {
		return cmp.Or(lines.Err(), io.ErrUnexpectedEOF)
	}
	_, _ = out.Write(event)
	return nil
}

// scanRawLines is a [bufio.SplitFunc] that keeps the end of each line: LF, CR or CRLF.
func scanRawLines(p []byte, atEOF bool) (n int, line []byte, err error) {
	switch i := bytes.IndexAny(p, "\r\n"); {
	case i >= 0 && bytes.HasPrefix(p[i:], []byte("\r\n")):
		n = i + 2
	case i >= 0 && (p[i] == '\n' || i+1 < len(p)):
		n = i + 1
	case atEOF && len(p) > 0:
		n = len(p)
	default:
		return 0, nil, nil
	}
	return n, p[:n], nil
}

// failureReasons are the values of finish_reason with which providers report their own failure.
var failureReasons = []string{"error", "abort", "aborted", "insufficient_system_resource", "network_error"}

// progress is the state of an answer after the events so far.
type progress struct {
	done      bool           // [DONE] has arrived
	failed    bool           // an event has reported an error
	truncated bool           // the latest data is not valid JSON
	finished  map[int64]bool // by the index of the choice
}

// add applies the data of one event.
func (p *progress) add(data []byte) {
	text := string(bytes.TrimSpace(data))
	if text == "" {
		return
	}

	p.done = text == "[DONE]"
	p.truncated = !json.Valid(data)
	p.failed = p.failed || gjson.Get(text, "error").String() != ""

	for _, choice := range gjson.Get(text, "choices").Array() {
		index := choice.Get("index").Int()
		reason := choice.Get("finish_reason").Str
		p.failed = p.failed || slices.Contains(failureReasons, reason)
		if index >= 0 && index < maxChoices {
			p.finished[index] = p.finished[index] || reason != ""
		}
	}
}

func (p *progress) allFinished() bool {
	if p.failed || p.truncated || len(p.finished) == 0 {
		return false
	}
	return !slices.Contains(slices.Collect(maps.Values(p.finished)), false)
}
