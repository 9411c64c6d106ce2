package middleware

import (
	"cmp"
	"net/http"
)

// A Reason identifies why a request was denied. Its value appears in responses and events,
// and does not change between versions.
type Reason string

// The reasons of every guard, with their HTTP status.
const (
	NoKey        Reason = "no_key"         // 400: a value that the key needs is missing or malformed
	Unverified   Reason = "unverified"     // 401: the function of WithVerify returned an error
	Interrupted  Reason = "interrupted"    // 409: a newer request or Guard.Interrupt stopped the request
	BodyTooLarge Reason = "body_too_large" // 413: the guard must read the body, and the body exceeds the limit
	Busy         Reason = "busy"           // 429: the key was not free within WithWait
	QueueFull    Reason = "queue_full"     // 429: too many requests are waiting for the key
	KeyFailed    Reason = "key_failed"     // 500: the key function failed
	Failed       Reason = "failed"         // 500: the request joined another one, whose handler panicked
	Lost         Reason = "lost"           // 503: the lease was lost while the handler ran
	Unavailable  Reason = "unavailable"    // 503: a store is unavailable, or the memory for bodies or responses is full
	MaxHold      Reason = "max_hold"       // 504: the handler ran longer than WithMaxHold
)

// The reasons for requests with an Idempotency-Key. See [WithReplay].
const (
	BadIdempotencyKey Reason = "bad_idempotency_key" // 400: the header is malformed
	InProgress        Reason = "in_progress"         // 409: the first attempt is still running
	OutcomeUnknown    Reason = "outcome_unknown"     // 409: the first attempt started, but its outcome was not recorded
	CutShort          Reason = "cut_short"           // 409: the first attempt's response was incomplete
	ResponseTooLarge  Reason = "response_too_large"  // 409: the first attempt's response was too large to store
	Reused            Reason = "reused"              // 422: the Idempotency-Key belongs to a different request
	BodyConsumed      Reason = "body_consumed"       // 500: outer middleware has read the body, so the guard cannot compare attempts
)

// The reasons for quotas. See [WithQuota]. The first two match OpenAI's error codes.
const (
	RateLimited       Reason = "rate_limit_exceeded" // 429: the request will be allowed later
	InsufficientQuota Reason = "insufficient_quota"  // 429: the request will not be allowed soon, or ever
	UnknownModel      Reason = "unknown_model"       // 400: a cost limit applies, and the requested model has no price
	QuotaFailed       Reason = "quota_failed"        // 500: the quota's subject or limits could not be determined
)

// NoCapacity is the reason for a request that got no slot, because the queue was full or the
// wait has ended. Its status is 429. See [WithSlots].
const NoCapacity Reason = "no_capacity"

// The reasons for requests that resume a stream. See [WithResume].
const (
	BadEventID Reason = "bad_event_id" // 400: the Last-Event-ID is malformed
	StreamGone Reason = "stream_gone"  // 410: the stream has expired, cannot continue, or belongs to another key or caller
)

const checkOutcome = "; check whether it took effect before you retry with a new Idempotency-Key"

// reasons holds the status and the default message of each Reason.
var reasons = map[Reason]struct {
	status int
	detail string
}{
	NoKey:             {http.StatusBadRequest, "the request is missing a value that its lock key needs"},
	Unverified:        {http.StatusUnauthorized, "the signature of the request could not be verified"},
	Interrupted:       {http.StatusConflict, "the request was interrupted"},
	BodyTooLarge:      {http.StatusRequestEntityTooLarge, "the request body is too large"},
	Busy:              {http.StatusTooManyRequests, "another request with the same key is still being served"},
	QueueFull:         {http.StatusTooManyRequests, "too many requests with the same key are waiting"},
	KeyFailed:         {http.StatusInternalServerError, "the key of the request could not be determined"},
	Failed:            {http.StatusInternalServerError, "an identical request failed while this one was waiting for its response"},
	Lost:              {http.StatusServiceUnavailable, "the request was stopped because its lock was lost"},
	Unavailable:       {http.StatusServiceUnavailable, "the lock service is unavailable"},
	MaxHold:           {http.StatusGatewayTimeout, "the request exceeded its time limit"},
	BadIdempotencyKey: {http.StatusBadRequest, "the Idempotency-Key is malformed"},
	InProgress:        {http.StatusConflict, "a request with the same Idempotency-Key is still being served"},
	OutcomeUnknown:    {http.StatusConflict, "the outcome of an earlier request with this Idempotency-Key is unknown" + checkOutcome},
	CutShort:          {http.StatusConflict, "an earlier request with this Idempotency-Key did not finish its response" + checkOutcome},
	ResponseTooLarge:  {http.StatusConflict, "an earlier request with this Idempotency-Key finished, but its response was too large to store"},
	Reused:            {http.StatusUnprocessableEntity, "this Idempotency-Key was already used with a different body, query or header; use a new Idempotency-Key for a new request"},
	BodyConsumed:      {http.StatusInternalServerError, "the server cannot check the Idempotency-Key of this request"},
	BadEventID:        {http.StatusBadRequest, "the Last-Event-ID is malformed"},
	StreamGone:        {http.StatusGone, "the stream cannot be resumed from this Last-Event-ID"},
	NoCapacity:        {http.StatusTooManyRequests, "the service has no free capacity"},
	RateLimited:       {http.StatusTooManyRequests, "the rate limit is exceeded"},
	InsufficientQuota: {http.StatusTooManyRequests, "the quota is used up"},
	UnknownModel:      {http.StatusBadRequest, "the requested model is not available"},
	QuotaFailed:       {http.StatusInternalServerError, "the quota for this request could not be determined"},
}

// A Sharer, Recorder or Budget can return a Reason that this version does not define.
func (r Reason) status() int    { return cmp.Or(reasons[r].status, http.StatusInternalServerError) }
func (r Reason) detail() string { return cmp.Or(reasons[r].detail, "the request was rejected") }

// final reports whether a retry would get the same denial.
func (r Reason) final() bool {
	return r == OutcomeUnknown || r == CutShort || r == ResponseTooLarge || r == InsufficientQuota
}
