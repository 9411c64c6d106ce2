package middleware

import (
	"bytes"
	"net/http"

	"github.com/reqlock/reqlock/internal/modelapi"
)

// writeErrorEvent reports d to the client of an event stream. Unless the stream's API has its own
// format for errors, the event's data is the body that the [DenyFunc] writes.
func (g *Guard) writeErrorEvent(w http.ResponseWriter, r *http.Request, f modelapi.Format, d Denial) {
	if !f.AcceptsEvents() {
		return
	}
	denial := &bufferedResponse{header: make(http.Header)}
	g.deny(denial, r, d)
	failure := modelapi.Failure{Status: d.Status, Reason: string(d.Reason), Message: d.Detail, Body: denial.body.Bytes()}
	if _, err := w.Write(modelapi.ErrorEvent(f.API, failure)); err == nil {
		_ = http.NewResponseController(w).Flush()
	}
}

// A bufferedResponse keeps a response in memory.
type bufferedResponse struct {
	header http.Header
	body   bytes.Buffer
}

func (b *bufferedResponse) Header() http.Header         { return b.header }
func (b *bufferedResponse) WriteHeader(int)             {}
func (b *bufferedResponse) Write(p []byte) (int, error) { return b.body.Write(p) }
