package quota

import (
	"errors"
	"net/http"

	"github.com/reqlock/reqlock/internal/degrade"
	"github.com/reqlock/reqlock/internal/modelapi"
	"github.com/reqlock/reqlock/middleware"
)

var (
	compressed = degrade.Problem{
		Feature: degrade.Quota, Cause: "compressed",
		Message: "the handler's response is compressed, so its tokens cannot be counted: " +
			"compress outside the guard, or call Reservation.Settle in the handler",
	}
	unknownFormat = degrade.Problem{
		Feature: degrade.Quota, Cause: "unknown_format",
		Message: "the response belongs to no supported model API, so its charge is only an estimate: " +
			"call Reservation.Settle in the handler, or return no token limit for the route",
	}
)

// cost returns the tokens to charge. cause is the argument of Settle.
func (s *spending) cost(response modelapi.Result, cause error) int64 {
	failed := errors.Is(cause, middleware.ErrFailed)
	rejected := isRejection(response)
	switch tokens := clamp(response.Usage(s.prompt).Total()); {
	case response.Stored(s.served):
		return 0
	case response.Pending:
		return max(tokens, s.ask.tokens)
	case response.Known, response.HasOutput() && !rejected:
		return tokens
	case cause != nil && !failed && !errors.Is(cause, middleware.ErrNotShared): // cancelled or panicked
		return s.prompt
	case failed, rejected:
		return 0
	case response.Failed && s.isModel: // the stream began with an error
		return s.prompt
	default:
		return s.ask.tokens + s.late.extraTokens()
	}
}

// isRejection reports whether the response is an error without any answer.
func isRejection(response modelapi.Result) bool {
	return response.Status >= http.StatusBadRequest && !response.HasAnswer
}

// reportUncounted reports an answer whose tokens neither the tap nor the handler has counted.
func (s *spending) reportUncounted(response modelapi.Result) {
	switch {
	case response.Known, !response.HasAnswer, s.reserved.hasEnded():
	case s.tap.Format().Compressed:
		degrade.Report(s.served.Context(), compressed, nil)
	case s.ask.tokens > 0 || s.charge > 0: // Other requests, such as a GET of the history, are free.
		degrade.Report(s.served.Context(), unknownFormat, nil)
	}
}
