package history

import (
	"bufio"
	"bytes"
	"encoding/json"
	"errors"
	"io"
)

// An Entry is a line of the journal, a file to which all pods append. It records
// the start of a run, a step, or the loss of a lease.
type Entry struct {
	Start *Run   `json:",omitempty"`
	RunID string `json:",omitempty"`
	Step  Time   `json:",omitempty"`
	Lost  Time   `json:",omitempty"`
}

// Append writes e with one unbuffered call, so that it survives the pod. The
// leading newline separates e from an entry that a kill has truncated.
func (e Entry) Append(journal io.Writer) error {
	line, err := json.Marshal(e)
	if err == nil {
		_, err = journal.Write(append(append([]byte{'\n'}, line...), '\n'))
	}
	return err
}

// A JournalReader collects the runs from a growing journal.
type JournalReader struct {
	Runs []*Run

	source *bufio.Reader
	line   bytes.Buffer
	byID   map[string]*Run
}

// NewJournalReader returns a reader that has not read anything yet.
func NewJournalReader(journal io.Reader) *JournalReader {
	return &JournalReader{source: bufio.NewReader(journal), byID: make(map[string]*Run)}
}

// Update adds the entries that were written since the last call to Runs.
func (j *JournalReader) Update() error {
	for {
		part, err := j.source.ReadBytes('\n')
		j.line.Write(part)
		if errors.Is(err, io.EOF) {
			return nil
		} else if err != nil {
			return err
		}
		var e Entry
		switch err := json.Unmarshal(j.line.Bytes(), &e); {
		case err != nil: // an empty or truncated line
		case e.Start != nil:
			j.Runs, j.byID[e.Start.ID] = append(j.Runs, e.Start), e.Start
		case e.Lost != 0:
			j.byID[e.RunID].Lost = e.Lost
		default:
			run := j.byID[e.RunID]
			run.Steps = append(run.Steps, e.Step)
		}
		j.line.Reset()
	}
}
