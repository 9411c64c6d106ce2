package modelapi

// This file decides how a response has ended. "Ended" has several meanings, because each caller
// has its own question:
//
//	Result field  Question                                        Purpose
//	Complete      Is the response neither truncated nor failed?   Replay records only such a response.
//	usageFinal    Has the response passed its last usage report?  Otherwise the output is estimated.
//	NearEnd       Is probably only the usage left to read?        The transport then waits for the usage.
//	Done          Will the client stop reading here?              A close after that is no interruption.
//	Answered      Is no further round of tool calls expected?     Otherwise a rejected call cuts the answer short.
//
// For example, an Anthropic stream is NearEnd after a text block, has its final usage after
// message_delta, and is Complete after its end marker, message_stop. It is then also Answered,
// unless the model has asked for a tool. It is never Done, because its clients read the whole body.

// An ending holds the two facts whose rules differ between streams and other bodies.
type ending struct {
	complete   bool // the response is neither truncated nor failed
	usageFinal bool // no later usage report is missing; possible for a failed response too
}

// streamResult describes a stream after the events so far. truncated reports that the stream
// stopped inside an event.
func (d *decoder) streamResult(truncated bool) Result {
	if d.api == nil {
		return d.unknownStreamResult(truncated)
	}

	outputEnded := d.outputEnded()
	r := d.result(ending{
		complete:   !d.failed && !truncated && outputEnded,
		usageFinal: d.sawEndMarker || outputEnded || d.sawFinalUsage,
	})

	r.NearEnd = outputEnded || d.paused // paused: after a part that can be the last one
	if d.failed {
		r.NearEnd = outputEnded && !d.sawEndMarker // The usage can follow a failing finish reason.
	}
	return r
}

// outputEnded reports whether the stream of a known API has reached the end of the model's output.
// If the API has choices, which are alternative answers, each also needs its finish reason, because a
// gateway can append the end marker to a broken stream.
func (d *decoder) outputEnded() bool {
	mayEndHere := d.sawEndMarker || d.endMarkerOptional
	if mayEndHere && d.allChoicesFinished() {
		return true
	}

	// Some providers send no finish_reason. Their last events are the usage and the end marker.
	return d.sawEndMarker && d.endsInUsage
}

// unknownStreamResult is streamResult for an unknown API. Such a stream needs no end marker, so it
// counts as complete unless it is visibly broken.
func (d *decoder) unknownStreamResult(truncated bool) Result {
	d.failed = d.failed || d.endsInError

	r := d.result(ending{
		complete:   !d.failed && !truncated,
		usageFinal: d.sawEndMarker || d.usage.isWhole(),
	})
	r.usageMayGrow = !d.sawEndMarker
	return r
}

// result builds the Result of a stream or of another body.
func (d *decoder) result(end ending) Result {
	r := Result{
		Known:      d.known,
		Complete:   end.complete,
		Failed:     d.failed,
		Pending:    d.background && !d.sawEndMarker && !d.failed,
		Done:       d.sawEndMarker && d.endsWithDone(),
		Answered:   d.lastRoundEnded(end),
		Model:      string(d.model),
		api:        d.api,
		id:         d.id,
		usageFinal: end.usageFinal,
		tally:      d.tally,
	}

	// If no reader has counted output, the estimate from the unknown events applies.
	if d.api == nil && !r.HasOutput() {
		r.tally.answer = d.unknown
		r.tally.outdated = r.HasOutput() && !d.usage.coversOutput(&d.usage)
	}

	providerFailed := d.startsWithError || (d.failed && !d.cancelled)
	r.Rejected = providerFailed && !d.modelHasRun(&r)
	return r
}

// lastRoundEnded reports whether the answer has ended without an error, and not between two model
// calls. A handler that runs tools can relay the responses of several calls in one stream.
func (d *decoder) lastRoundEnded(end ending) bool {
	if d.endsWithDone() {
		return d.sawEndMarker && !d.failed // No round can follow, because clients stop reading at [DONE].
	}
	return end.complete && !d.awaitsTool
}

// endsWithDone reports whether the event [DONE] is an end marker in this stream.
func (d *decoder) endsWithDone() bool { return d.api == nil || d.api.endsWithDone }

// modelHasRun reports whether the response shows any work that the provider can bill.
func (d *decoder) modelHasRun(r *Result) bool {
	return r.HasOutput() || d.hasUnsized || r.HasUsage()
}
