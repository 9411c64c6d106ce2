package quota

import (
	"bytes"
	"errors"
	"fmt"
	"net/http"
	"strconv"

	"github.com/reqlock/reqlock/internal/base"
	"github.com/reqlock/reqlock/internal/modelapi"
	"github.com/reqlock/reqlock/internal/request/reqbody"
	"github.com/reqlock/reqlock/middleware"
)

// unknownCompletion is reserved for an answer whose length the request does not limit.
const unknownCompletion = 1024

// EstimateOpenAI is the default for [WithEstimate]. Despite its name, it reads the request
// formats of OpenAI, Anthropic and Gemini.
//
// Prompt is one token for every four bytes of text, plus 765 for each image, audio clip or file.
// Completion is the request's output limit, or [Unknown], times the number of answers. Uploaded files,
// also in a multipart form, count 765 each. Any other body counts as text. A request without a body is estimated at zero.
// A gzip body is decompressed first.
//
// With this default, a token limit accepts uploads and request streams beyond middleware.WithMaxBody.
// In a multipart form above 1 MiB, the parts after the first large one can be missed, but a cost limit
// reads the whole form to find its model. A gRPC, Connect or NDJSON stream of unknown length reserves
// no prompt. If its response reports no usage, the bytes that the handler has read are charged as text.
func EstimateOpenAI(r *http.Request, body []byte) Estimate {
	if r != nil {
		if content, err := reqbody.Decompress(r, body); err == nil {
			body = content
		}
	}
	if request, ok := modelapi.ReadRequest(r, body); ok {
		return estimateByContent(request)
	}
	return estimateByLength(r, body)
}

func estimateByContent(request modelapi.Request) Estimate {
	if !request.Limited {
		return Estimate{request.Prompt, Unknown * request.Answers}
	}
	return Estimate{request.Prompt, request.Completion}
}

func estimateByLength(r *http.Request, body []byte) Estimate {
	size := max(int64(len(body)), clamp(r.ContentLength))
	if size == 0 {
		return Estimate{}
	}
	if modelapi.HasNoOutput(r) {
		return Estimate{Prompt: inputTokens(r.Header, body, size)}
	}
	return Estimate{inputTokens(r.Header, body, size), Unknown}
}

// estimate reads the request and returns the tokens to reserve.
func (s *spending) estimate(r *http.Request, readBody func() ([]byte, error)) (Estimate, error) {
	// A form can name its model after its files, so a cost limit needs the whole form.
	needsForm := isForm(r.Header) && s.plan.limitsCost() && s.budget.chosenModel(r) == ""
	if needsForm {
		form, err := readBody()
		if base.Is[*middleware.DeniedError](err) {
			return Estimate{}, err
		}
		if err != nil {
			form, _ = peekUpload(r) // without a model, setPrice rejects the request
		}
		s.form = modelapi.ScanForm(r.Header, bytes.NewReader(form))
	}

	if late := newLateBody(r); late != nil && s.budget.estimate == nil {
		s.late = late
		return Estimate{late.assumed, Unknown}, nil
	}

	raw, err := s.bodyForEstimate(r, readBody)
	body := raw
	if err == nil {
		if body, err = reqbody.Decompress(r, raw); err != nil {
			body = raw
		}
	}
	sizeUnknown := base.Is[*http.MaxBytesError](err) && r.ContentLength < 0
	if base.Is[*middleware.DeniedError](err) || errors.Is(err, reqbody.ErrFull) || sizeUnknown {
		return Estimate{}, err // after other errors, the length is the estimate
	}

	s.request, s.isModel = modelapi.ReadRequest(r, body)
	switch {
	case s.budget.estimate != nil:
		return s.budget.estimate(r, raw), nil
	case s.isModel:
		return estimateByContent(s.request), nil
	}
	return estimateByLength(r, body), nil
}

// setPrice finds the price of the model that the client has requested.
func (s *spending) setPrice(r *http.Request, e Estimate) error {
	model, unambiguous := s.request.Model(r)
	if chosen := s.budget.chosenModel(r); chosen != "" {
		model, unambiguous = chosen, true
	}
	if inForm, ok := s.form.Model(r); model == "" && inForm != "" {
		// The price of the model "" covers the forms whose model has no price of its own.
		if s.budget.hasPrice(inForm) || !s.budget.hasPrice("") {
			model, unambiguous = inForm, ok
		}
	}

	err := s.plan.setModel(model, unambiguous)
	denied, isDenial := errors.AsType[*middleware.DeniedError](err)
	if !isDenial || model != "" {
		return err
	}

	needsNoPrice := e == (Estimate{}) && r.ContentLength == 0 // such as a GET of the history
	if needsNoPrice {
		s.unpriced = true
		return nil
	}

	if cause, ok := errors.AsType[reqbody.FormatError](checkReadable(r)); ok {
		denied.Denial.Detail = "the request's model cannot be read: " + cause.Error()
	}
	return denied
}

// checkReadable returns a [reqbody.FormatError] if the encoding or the syntax of the body can hide its
// model. It does not wait for the client.
func checkReadable(r *http.Request) error {
	if declaresUpload(r.Header) || isRPCStream(r) || !reqbody.Received(r) {
		return reqbody.CheckEncoding(r.Header)
	}
	_, err := reqbody.PeekJSON(r)
	return err
}

// chosenModel returns the result of the function from WithModel, or "".
func (b *Budget) chosenModel(r *http.Request) string {
	if b.model == nil {
		return ""
	}
	return b.model(r)
}

// setModel sets the model and its price. Only a cost limit requires a price.
func (p *plan) setModel(model string, unambiguous bool) (err error) {
	short := modelapi.ShortModel(model)
	hasShortName := short != model && short != ""
	if hasShortName && !p.budget.hasPrice(model) && p.budget.hasPrice(short) {
		model = short
	}
	p.model = model
	p.price, err = p.budget.priceOf(model)

	d := middleware.Denial{Reason: middleware.UnknownModel, Err: err}
	switch {
	case !p.limitsCost():
		return nil
	case !unambiguous:
		d.Detail = "the request names more than one model, or the name is too long"
	case !errors.Is(err, ErrUnknownModel):
		return err
	case model != "":
		d.Detail = fmt.Sprintf("the model %q is not available", model)
	default:
		d.Detail = "the request names no model"
	}
	return &middleware.DeniedError{Denial: d}
}

// bodyForEstimate returns the part of the body that the estimate needs. The default estimate
// reads only the start of an upload.
func (s *spending) bodyForEstimate(r *http.Request, readBody func() ([]byte, error)) (start []byte, err error) {
	switch custom := s.budget.estimate != nil; {
	case custom && isRPCStream(r) && !reqbody.Received(r):
		return peekFirstMessage(r)
	case custom:
		return readBody()
	case declaresUpload(r.Header) && r.Header.Get("Content-Encoding") == "":
		start, err = peekUpload(r)
		if err != nil || (len(start) > 0 && isUpload(r.Header, start)) {
			return start, err
		}
	}
	raw, err := readBody()
	if err != nil {
		return start, err
	}
	return raw, nil
}

func clamp(n int64) int64 { return min(max(n, 0), maxN) }

// askForUsage returns a request whose response reports its usage.
// bodyChanged reports that the stream will have a usage chunk that the client did not ask for.
func (s *spending) askForUsage(r *http.Request) (_ *http.Request, bodyChanged bool) {
	body, length := s.request.WithUsage()
	bodyChanged = body != nil && !s.budget.keepStreamOptions
	if !bodyChanged {
		return r, false
	}

	r = r.Clone(r.Context())
	r.Body = reqbody.Replace(r.Body, body, length)
	r.ContentLength = length
	if r.Header.Get("Content-Length") != "" {
		r.Header.Set("Content-Length", strconv.FormatInt(length, 10))
	}
	return r, true
}
