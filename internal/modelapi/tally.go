package modelapi

import (
	"cmp"
	"slices"
)

// A tally counts the tokens of a response.
type tally struct {
	generated
	usage        usage
	named        []Share // iterations that name their model; part of usage
	earlier      Share   // earlier responses in the same stream
	earlierNamed []Share // part of earlier
}

// allNamed returns the iterations of all responses in the stream that name their model.
func (t *tally) allNamed() []Share {
	all := slices.Clone(t.earlierNamed)
	for _, s := range t.named {
		all = addShare(all, s)
	}
	return all
}

// sum implements [Result.Usage].
func (t *tally) sum(prompt int64, final bool) Share {
	u := &t.usage
	total, input := u.totalTokens(), cmp.Or(u.inputTokens(), prompt)
	visible := max(t.output.estimate(), t.pieces)
	// A handler that encodes an SDK's structs sends zeros for the counts that it does not have.
	if !final || !u.isWhole() || total == 0 && t.pieces > 0 {
		total = max(total, input+max(u.outputTokens(), visible))
	}
	if u.total.n > 0 && u.inputTokens() == 0 { // the total does not say how much of it is input
		input = max(total-cmp.Or(u.outputTokens(), visible), 0)
	}
	input = min(input, max(total-u.outputTokens(), 0))
	read := min(u.cacheRead.n, input)
	written := min(u.cacheWrite.n, input-read)
	sum := Share{Usage: Usage{input - read - written, read, written, total - input}}
	for i, c := range u.details {
		sum.Details[i] = c.n
	}
	sum.add(t.earlier, 1)
	return sum
}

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
