package middleware

import (
	"maps"
	"net/http"

	"github.com/reqlock/reqlock/internal/modelapi"
)

// shareTap gives the features that read the response one Tap, through req.ctx.
func (req *request) shareTap() {
	if req.entry != nil || req.stream != nil || req.spending != nil {
		req.ctx = modelapi.WithTap(req.ctx)
	}
}

// preventCompression removes Accept-Encoding from the handler's request if a feature reads the
// response. Outer middleware keeps the header and can still compress.
func (req *request) preventCompression(r *http.Request) {
	hasReaders := req.claim != nil || req.logged() || req.spending != nil && modelapi.TapFrom(req.ctx).InUse()
	if hasReaders && r.Header["Accept-Encoding"] != nil {
		r.Header = maps.Clone(r.Header)
		r.Header.Del("Accept-Encoding")
	}
}
