package quota

import (
	"errors"
	"net/http"
)

// An Option configures a [Budget]. If an option is given twice, the last one applies.
type Option func(*Budget) error

// An Estimate is the number of tokens that a request can use.
type Estimate struct {
	// Prompt is the input. It is charged even if the handler is cancelled before it responds.
	Prompt int64

	// Completion is the maximum output, or n * Unknown for n answers of unknown length. Each
	// such answer reserves 1,024 tokens. Together they reserve at most a quarter of what the
	// smallest limit leaves after the prompt.
	Completion int64
}

// Unknown is the Completion of an answer of unknown length.
const Unknown = -1

// WithEstimate sets the function that estimates the tokens to reserve. The default is
// [EstimateOpenAI]. f is called concurrently, once for each request with a token or cost limit,
// and must not modify body. body is nil if the request has none, or if it is larger than 32 MiB or the
// limit set by middleware.WithMaxBody. For a gRPC or Connect stream of unknown length, the
// Budget waits for the first message, and body contains only that message.
func WithEstimate(f func(r *http.Request, body []byte) Estimate) Option {
	return func(b *Budget) error {
		b.estimate = f
		if f == nil {
			return errors.New("WithEstimate: the function is nil")
		}
		return nil
	}
}

// WithPrices sets the price of each model, which [Cost] limits need. There is no default. f is
// called concurrently with the model that a request names in its JSON body or, for Gemini, in
// its URL. The model is "" if the request names none. If f returns false and a Cost limit
// applies, the request gets 400.
func WithPrices(f func(model string) (Price, bool)) Option {
	return func(b *Budget) error {
		b.prices = f
		if f == nil {
			return errors.New("WithPrices: the function is nil")
		}
		return nil
	}
}

// WithModel sets the function that returns the model for [WithPrices]. Use it if the server
// chooses the model, or if the route does, as with Azure's deployments. If f returns "", the
// model that the request names applies. f is called concurrently and must not read the body.
func WithModel(f func(*http.Request) string) Option {
	return func(b *Budget) error {
		b.model = f
		if f == nil {
			return errors.New("WithModel: the function is nil")
		}
		return nil
	}
}

// WithoutIncludeUsage stops the Budget from setting stream_options.include_usage in Chat
// Completions requests. Use it if the upstream rejects that member. If a stream then reports no
// usage, its charge is an estimate.
func WithoutIncludeUsage() Option {
	return func(b *Budget) error {
		b.keepStreamOptions = true
		return nil
	}
}
