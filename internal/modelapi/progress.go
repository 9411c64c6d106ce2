package modelapi

import "cmp"

// generated is the output that was seen in a response.
type generated struct {
	output content
	pieces int64 // non-empty pieces of output, each of which has at least one token
}

func (g *generated) addOutput(c content) {
	if c != (content{}) {
		g.output.add(c)
		g.pieces++
	}
}

// A tally counts the tokens of a response.
type tally struct {
	generated
	usage   usage
	earlier Usage // tokens of earlier responses in the same stream
}

// sum implements [Result.Usage].
func (t *tally) sum(prompt int64, final bool) Usage {
	u := &t.usage
	total, input := u.totalTokens(), cmp.Or(u.inputTokens(), prompt)
	// A handler that encodes an SDK's structs sends zeros for the counts that it does not have.
	if !final || !u.isWhole() || total == 0 && t.pieces > 0 {
		total = max(total, input+max(u.outputTokens(), t.output.estimate(), t.pieces))
	}
	input = min(input, max(total-u.outputTokens(), 0))
	read := min(u.cacheRead.n, input)
	written := min(u.cacheWrite.n, input-read)
	return Usage{
		Input:      min(t.earlier.Input+input-read-written, maxReported),
		CacheRead:  min(t.earlier.CacheRead+read, maxReported),
		CacheWrite: min(t.earlier.CacheWrite+written, maxReported),
		Output:     min(t.earlier.Output+total-input, maxReported),
	}
}

// progress is the state of a response after the events so far.
type progress struct {
	tally
	api         API
	id          string // see Result
	background  bool   // the model continues without the client
	known       bool
	failed      bool
	done        bool           // the API's end marker has arrived
	needsDone   bool           // the stream continued after [DONE], so it needs another one
	canEnd      bool           // the stream needs no end marker if every choice has finished
	finished    map[int64]bool // by the index of the choice
	usageOnly   bool           // the last event was the chunk that include_usage adds
	endsInUsage bool           // the last chunk reported tokens
}

func (p *progress) report(u *usage) {
	if !u.isZero() {
		p.known = true
		p.usage.update(u)
	}
}

// beginResponse handles a start event. A handler that runs tools can relay several responses
// in one stream, and each of them reports its own usage.
func (p *progress) beginResponse() {
	if p.done {
		p.tally, p.done = tally{earlier: p.sum(0, true)}, false
	}
}

func (p *progress) addChoices(c *choices) {
	if p.finished == nil {
		p.finished = make(map[int64]bool)
	}
	for _, choice := range c.ended {
		p.addOutput(choice.output)
		if choice.index < maxChoices && !p.finished[choice.index] {
			p.finished[choice.index] = choice.finished
		}
	}
}

func (p *progress) allFinished() bool {
	for _, finished := range p.finished {
		if !finished {
			return false
		}
	}
	return true
}

// maxChoices bounds the memory for one response. Further choices are ignored.
const maxChoices = 4096

// A choice is one event's part of an answer. Gemini calls it a candidate.
type choice struct {
	index    int64
	finished bool
	output   content
}

// choices collects the choices of one event.
type choices struct {
	current choice
	ended   []choice
}

func (c *choices) endChoice(v value) {
	if v.isObject() && len(c.ended) < maxChoices {
		c.current.output = v.content
		c.ended = append(c.ended, c.current)
	}
	c.current = choice{}
}

// emptied returns an empty list that reuses the memory of c.
func (c *choices) emptied() choices { return choices{ended: c.ended[:0]} }
