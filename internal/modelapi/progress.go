package modelapi

// progress is the state of a response after the events so far.
type progress struct {
	tally
	hints
	api         *API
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
	embedding   bool           // the last event had embeddings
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
		p.tally, p.done = tally{earlier: p.sum(0, true), earlierNamed: p.allNamed()}, false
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
