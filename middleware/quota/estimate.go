package quota

import (
	"errors"
	"net/http"

	"github.com/reqlock/reqlock/internal/modelapi"
	"github.com/reqlock/reqlock/internal/reqbody"
	"github.com/reqlock/reqlock/internal/reservations"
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
func EstimateOpenAI(r *http.Request, body []byte) Estimate {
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
	return Estimate{inputTokens(r.Header, body, size), Unknown}
}

// estimate reads the request and sets the tokens to reserve.
func (s *spending) estimate(r *http.Request, readBody func() ([]byte, error)) error {
	if late := newLateBody(r); late != nil && s.budget.estimate == nil {
		s.late, s.prompt, s.ask.tokens = late, late.assumed, Estimate{late.assumed, Unknown}.reserved(s.ask.limits)
		return nil
	}
	body, err := s.bodyForEstimate(r, readBody)
	_, denied := errors.AsType[*middleware.DeniedError](err)
	_, tooLarge := errors.AsType[*http.MaxBytesError](err)
	if denied || errors.Is(err, reqbody.ErrFull) || tooLarge && r.ContentLength < 0 {
		return err // after other errors, the length is the estimate
	}
	s.request, s.isModel = modelapi.ReadRequest(r, body)
	var e Estimate
	switch {
	case s.budget.estimate != nil:
		e = s.budget.estimate(r, body)
	case s.isModel:
		e = estimateByContent(s.request)
	default:
		e = estimateByLength(r, body)
	}
	s.prompt, s.ask.tokens = clamp(e.Prompt), e.reserved(s.ask.limits)
	return nil
}

// bodyForEstimate returns the part of the body that the estimate needs. The default estimate
// reads only the start of an upload, and decompresses other bodies.
func (s *spending) bodyForEstimate(r *http.Request, readBody func() ([]byte, error)) (start []byte, err error) {
	switch custom := s.budget.estimate != nil; {
	case custom && isRPCStream(r) && !reqbody.Received(r):
		return peekFirstMessage(r)
	case custom:
		return readBody()
	case declaresUpload(r.Header) && r.Header.Get("Content-Encoding") == "":
		if start, err = peekUpload(r); err != nil || len(start) > 0 && isUpload(r.Header, start) {
			return start, err
		}
	}
	raw, err := readBody()
	if err != nil {
		return start, err
	}
	content, err := reqbody.Decompress(r, raw)
	if err != nil {
		return raw, err
	}
	return content, nil
}

// reserved returns the number of tokens to reserve.
func (e Estimate) reserved(limits []Limit) int64 {
	prompt := clamp(e.Prompt)
	if e.Completion >= 0 {
		return clamp(prompt + clamp(e.Completion))
	}
	smallest := int64(maxN)
	for _, l := range limits {
		if l.kind == reservations.Tokens {
			smallest = min(smallest, l.n)
		}
	}
	// A guess must not use up a small limit, or it would reject this request and the next ones.
	answers := min(-max(e.Completion, -maxN), maxN/unknownCompletion)
	return clamp(prompt + min(answers*unknownCompletion, max(0, smallest-prompt)/4))
}

func clamp(n int64) int64 { return min(max(n, 0), maxN) }
