package webhooks_test

import (
	"net/http"
	"time"

	standardwebhooks "github.com/standard-webhooks/standard-webhooks/libraries/go"

	"github.com/reqlock/reqlock/keyfuncs"
	"github.com/reqlock/reqlock/middleware"
	"github.com/reqlock/reqlock/middleware/lock"
	"github.com/reqlock/reqlock/middleware/preset"
	"github.com/reqlock/reqlock/middleware/replay"
)

// newGuard has the webhook code of docs/guides/webhooks.md.
func newGuard(locks lock.Locker, verifier *standardwebhooks.Webhook) (*middleware.Guard, error) {
	guard, err := preset.Webhook(locks, preset.WebhookConfig{
		Source:  "billing",
		EventID: keyfuncs.Header("Webhook-Id"),
		Verify:  func(r *http.Request, body []byte) error { return verifier.Verify(body, r.Header) },
	})
	return guard, err
}

// newAlipayRecorder has the code of docs/guides/webhooks.md.
func newAlipayRecorder(locks lock.Locker) (*replay.Recorder, error) {
	recorder, err := replay.For(locks, 7*24*time.Hour,
		replay.WithStorable(func(r replay.Response) bool { return string(r.Body) == "success" }))
	return recorder, err
}
