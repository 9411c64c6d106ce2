package middleware

import (
	"errors"
	"net/http"

	"github.com/reqlock/reqlock/internal/base"
	"github.com/reqlock/reqlock/internal/guard/degrade"
)

// WithVerify rejects a request as [Unverified] if verify returns an error. Use it to check the
// signature of a webhook; package preset has a complete guard for that. The error is logged at
// the level Debug, and the client does not see it.
//
// The guard calls verify concurrently, before the key function, so a rejected request can neither
// hold a key nor read or leave a record. verify receives the raw body (see [WithMaxBody]), and
// must not modify or keep it. The handler can read the same bytes.
//
// OPTIONS requests are verified and guarded like all others. Requests that match [WithSkip], and
// the routes of [Guard.Stop] and [Guard.Resume], are not verified.
func WithVerify(verify func(r *http.Request, body []byte) error) Option {
	return base.Option(required("WithVerify: the function", verify), func(c *config) {
		c.verifyReplaced = c.verify != nil
		c.verify = verify
	})
}

// verify calls the function of WithVerify.
func (req *request) verify() error {
	if req.guard.verify == nil {
		return nil
	}

	body, _, err := req.wholeBody(true)
	if err != nil {
		return err
	}
	if err := req.guard.verify(req.view(req.r.Context()), body); err != nil {
		return deny(Unverified, "", err)
	}
	return nil
}

var noEventID = degrade.Problem{
	Feature: degrade.Guard, Cause: "no_event_id",
	Message: "a verified delivery has no valid event ID, so it gets 400 and its event is lost: " +
		"correct WebhookConfig.EventID, or use keyfuncs.FirstOf if the sender has several formats",
}

// checkEventID warns if a webhook's key function has found no ID. err is the error of classify. The request
// has passed verify, so a stranger cannot cause the warning.
func (req *request) checkEventID(err error) {
	if !req.guard.preset.Webhook || req.key != "" {
		return
	}

	if denied, ok := errors.AsType[*DeniedError](err); ok && denied.Denial.Reason == NoKey {
		req.guard.problems.Report(req.r.Context(), noEventID, denied.Denial.Err)
	}
}
