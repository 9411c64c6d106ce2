package operation

import (
	"context"
	"net/http"

	"github.com/reqlock/reqlock/internal/pending"
)

// A ContextRecorder is a middleware.Recorder that adds values to the handler's context. Claim is
// middleware.Claim, which this package cannot import.
type ContextRecorder[Claim any] interface {
	HandlerContext(context.Context, *http.Request, Claim) context.Context
}

// A PendingClaim is a middleware.Claim whose End can leave a write to the background.
type PendingClaim interface{ Pending() *pending.Signal }
