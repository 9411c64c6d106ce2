package modelapi

import (
	"bytes"
	"errors"

	"github.com/reqlock/reqlock/internal/base/jsonscan"
)

// A jsonBody reads JSON objects, or the array of chunks that Gemini streams without alt=sse.
type jsonBody struct {
	scanner jsonscan.Scanner
	decoder decoder
	element jsonscan.Value // current value, relative to its array element
	isArray bool
	foreign bool // the body belongs to no model API
}

func newJSONBody(isDocument bool) *jsonBody {
	b := &jsonBody{decoder: newDecoder(nil)}
	b.decoder.isDocument = isDocument
	return b
}

func (b *jsonBody) Write(p []byte) (int, error) {
	if !b.foreign {
		b.scanner.Scan(p, b)
	}
	return len(p), nil
}

// Visit implements [jsonscan.Visitor].
func (b *jsonBody) Visit(v *jsonscan.Value) {
	if b.foreign {
		return
	}

	// Each element of a top-level array is one event.
	if path, ok := bytes.CutPrefix(v.Path, []byte(".#")); ok {
		b.isArray = true
		b.element = *v
		v = &b.element
		v.Path = path
		v.Depth--
	}

	d := &b.decoder
	d.Visit(v)
	if v.Depth > 0 {
		return
	}

	d.applyEvent(b.isArray)
	if b.isArray {
		b.foreign = d.api != Gemini && (d.api != nil || !d.known)
	} else {
		b.foreign = !d.known && v.Kind != jsonscan.Object
	}
}

// end returns the Result after the last byte of the body.
func (b *jsonBody) end() Result {
	d := &b.decoder
	err := b.scanner.End()
	switch {
	case b.foreign, b.isArray && d.api == nil:
		return Result{Complete: true, Rejected: d.startsWithError}
	case !d.known && d.isDocument:
		return Result{Complete: true, Failed: d.failed, Rejected: d.startsWithError, IsCount: d.isCount, IsOperation: d.isOperation}
	case !d.known:
		return d.result(ending{complete: true})
	case b.isArray, d.api == Ollama:
		return d.streamResult(err != nil)
	}
	return d.result(ending{
		complete:   !d.failed && !errors.Is(err, jsonscan.ErrTruncated),
		usageFinal: err == nil,
	})
}
