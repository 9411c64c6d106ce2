package modelapi

import (
	"bytes"
	"cmp"

	"github.com/reqlock/reqlock/internal/base/jsonscan"
)

// An envelope holds the members of an event that several APIs share.
type envelope struct {
	streamed    bool
	eventType   []byte
	members     int64
	errorObject bool
	errorText   bool
	errorParts  int64 // members that an error of a model API can have
	hasCount    bool  // a member has the result of a counting route
	hasResource bool  // the member "name" is the name of a resource in Google's APIs
	hasCode     bool
	namedError  bool  // the name of the server-sent event is "error"
	keepAlive   bool  // the event only keeps the connection open
	text        int64 // bytes in the members that are known to hold text
	longest     int64 // bytes in the longest other string; only set while the API is unknown
}

func (e *envelope) collect(v value) {
	switch string(v.Path) {
	case "":
		e.members, e.text = v.Len, v.content.bytes
	case ".type":
		e.eventType = append(e.eventType[:0], v.Text...)
		e.errorParts++
	case ".error":
		e.errorObject, e.errorText = v.isObject(), v.hasText()
		e.errorParts++
	case ".request_id", ".user_id":
		e.errorParts++
	case ".input_tokens", ".inputTokens", ".totalTokens", ".tokens", ".tokensInfo":
		e.hasCount = true
	case ".name":
		e.hasResource = bytes.IndexByte(v.Text, '/') > 0
	case ".code":
		e.hasCode = true
	}
}

// collectUnknown looks for the text of an event whose member names are unknown.
func (e *envelope) collectUnknown(v value) {
	if v.Kind != jsonscan.String || v.Len <= e.longest {
		return
	}
	switch string(v.Name) {
	case "type", "event", "role", "model", "time", "timestamp", "created_at":
	default:
		if !bytes.EqualFold(v.Name[max(len(v.Name)-2, 0):], []byte("id")) {
			e.longest = v.Len
		}
	}
}

// unknownOutput estimates the output in an event of an unknown API. A long string under an
// unknown name can be an encoded image, so it counts no more than an image.
func (e *envelope) unknownOutput() content {
	if e.text == 0 && TextTokens(e.longest) > MediaTokens {
		return content{tokens: MediaTokens}
	}
	return content{bytes: cmp.Or(e.text, e.longest, 1)}
}

// A decoder offers events to every API's reader until one reader recognises its API.
type decoder struct {
	progress
	meter           meter
	envelope        envelope
	readers         []eventReader // one for each element of apis, or only the reader of the recognised API
	events          int64
	onMessage       func() // called for each event except a keep-alive; can be nil
	isCount         bool
	isOperation     bool
	startsWithError bool
	isDocument      bool // the Content-Type declares neither events nor JSON lines

	// These fields matter only while the API is unknown.
	unknown     generated
	onlyStart   bool // the only event so far has the type "start"
	endsInError bool // the latest event has the name "error"
}

// newDecoder returns a decoder for a response of api, which can be nil.
func newDecoder(api *API) (d decoder) {
	if api != nil {
		d.api, d.known, d.readers = api, true, []eventReader{api.newReader()}
		return d
	}
	d.readers = make([]eventReader, len(apis))
	for i, api := range apis {
		d.readers[i] = api.newReader()
	}
	return d
}

// likelyAPI also uses evidence that is too weak to decide about a charge.
func (d *decoder) likelyAPI() *API {
	if d.api == nil && d.onlyStart {
		return Vercel
	}
	return d.api
}

// Visit implements [jsonscan.Visitor].
func (d *decoder) Visit(scanned *jsonscan.Value) {
	v := d.meter.measure(scanned)
	if v.Depth <= 1 {
		d.envelope.collect(v)
	}
	if v.Depth == 0 {
		return // No reader needs the event as a whole.
	}
	if string(v.Path) == ".model" {
		d.readModel(v)
	}
	for _, reader := range d.readers {
		reader.collect(v, &d.hints)
	}
	if d.api == nil && !d.isDocument {
		d.envelope.collectUnknown(v)
	}
}

// applyEvent interprets the values that were collected since the previous event.
func (d *decoder) applyEvent(streamed bool) {
	d.envelope.streamed, d.endsInUsage = streamed, false
	if d.api != nil {
		d.readers[0].apply(&d.envelope, &d.progress)
	} else if !d.recognise() {
		d.applyUnknown()
	}
	if streamed {
		d.failed = d.failed || d.isError()
	} else {
		d.failed = d.failed || d.isErrorBody()
	}
	if d.events == 0 {
		e := &d.envelope
		d.startsWithError = d.failed || e.namedError || (e.errorText && e.errorParts == e.members)
	}
	d.isCount = d.events == 0 && d.envelope.hasCount
	d.isOperation = d.events == 0 && d.envelope.hasResource
	d.events++
	d.noteMessage(d.envelope.keepAlive || isKeepAlive(d.envelope.eventType))
	d.resetEvent()
}

func (d *decoder) noteMessage(keepAlive bool) {
	if d.onMessage != nil && !keepAlive {
		d.onMessage()
	}
}

// isKeepAlive reports whether word is a usual name, type or text of a keep-alive event.
func isKeepAlive(word []byte) bool {
	switch string(word) {
	case "ping", "heartbeat", "keepalive", "keep-alive", "keep_alive":
		return true
	}
	return false
}

func (d *decoder) recognise() bool {
	for i, reader := range d.readers {
		if reader.apply(&d.envelope, &d.progress) {
			d.api, d.known, d.readers = apis[i], true, []eventReader{reader}
			return true
		}
	}
	return false
}

func (d *decoder) applyUnknown() {
	e := &d.envelope
	d.onlyStart = d.events == 0 && string(e.eventType) == "start"
	d.endsInError = e.namedError
	if !d.endsInError && !d.isError() && !d.endsInUsage && !d.embedding {
		d.unknown.add(e.unknownOutput())
	}
}

// applyDone handles the event [DONE]. Gateways append it to the streams of other APIs too, where
// it proves nothing.
func (d *decoder) applyDone() {
	d.done = d.done || d.endsWithDone()
	d.noteMessage(false)
}

func (d *decoder) endsWithDone() bool { return d.api == nil || d.api.endsWithDone }

// isError reports whether the current event means that the stream has failed. The rule for an
// unknown stream is narrower, because its errors can concern a single item of the work.
func (d *decoder) isError() bool {
	e := &d.envelope
	typed := string(e.eventType) == "error"
	if d.api != nil {
		return e.errorObject || e.errorText || typed || e.namedError
	}
	onlyText := e.errorText && e.members == 1
	firstWithCode := typed && e.hasCode && d.events == 0
	return e.errorObject || onlyText || firstWithCode
}

// isErrorBody reports whether a body that is not streamed has an error in place of an answer. An
// application's result that has other members, such as a JSON-RPC response, is not such an error.
func (d *decoder) isErrorBody() bool {
	e := &d.envelope
	emptyAnswer := d.api != nil && !d.hasOutput()
	return e.errorObject && d.events == 0 && (e.errorParts == e.members || emptyAnswer)
}

func (d *decoder) resetEvent() {
	d.envelope = envelope{eventType: d.envelope.eventType[:0]}
	for _, reader := range d.readers {
		reader.reset()
	}
}

// streamResult describes a stream. truncated reports that the stream stopped inside an event.
func (d *decoder) streamResult(truncated bool) Result {
	if d.api == nil {
		d.failed = d.failed || d.endsInError
		r := d.result(!d.failed && !truncated, d.done || d.usage.isWhole())
		r.endless = !d.done
		return r
	}
	choicesFinished := (d.done || d.canEnd) && d.allFinished()
	finished := choicesFinished || (d.done && d.endsInUsage) // Some providers send no finish_reason.
	r := d.result(!d.failed && !truncated && finished, d.done || finished || d.usageEnded)
	r.Ending = !d.failed && (finished || d.paused)
	return r
}

func (d *decoder) result(complete, final bool) Result {
	endsWithDone := d.endsWithDone()
	r := Result{
		Known: d.known, Complete: complete, Failed: d.failed, Pending: d.background && !d.done && !d.failed,
		Done: d.done && endsWithDone, Model: string(d.model),
		api: d.api, id: d.id, final: final, tally: d.tally,
	}
	if endsWithDone {
		r.Answered = d.done && !d.failed
	} else {
		r.Answered = complete && !d.awaitsTool
	}
	if d.api == nil && !r.HasOutput() {
		r.tally.answer = d.unknown
		r.tally.outdated = r.HasOutput() && !d.usage.coversOutput(&d.usage)
	}
	providerFailed := d.startsWithError || (d.failed && !d.cancelled)
	r.Rejected = providerFailed && !r.HasOutput() && !d.hasUnsized && !r.HasUsage()
	return r
}
