package middleware_test

import (
	"io"
	"maps"
	"net/http"
	"testing"

	"github.com/stretchr/testify/assert"
	"github.com/stretchr/testify/require"

	"github.com/reqlock/reqlock/middleware"
	"github.com/reqlock/reqlock/middleware/join"
	"github.com/reqlock/reqlock/middleware/memlock"
	"github.com/reqlock/reqlock/middleware/resume"
)

func TestLoggedAndSharedEventStreamsDisableProxyBuffering(t *testing.T) {
	const buffering, events = "X-Accel-Buffering", "text/event-stream"
	for _, c := range []struct {
		name           string
		logged, shared bool
		header         http.Header // set by the handler
		want           []string
	}{
		{"logged", true, false, http.Header{"Content-Type": {events}}, []string{"no"}},
		{"shared", false, true, http.Header{"Content-Type": {events}}, []string{"no"}},
		{"logged and shared", true, true, http.Header{"Content-Type": {events}}, []string{"no"}},
		{"set by the handler", true, true, http.Header{"Content-Type": {events}, buffering: {"yes"}}, []string{"yes"}},
		{"only locked", false, false, http.Header{"Content-Type": {events}}, nil},
		{"JSON", false, true, http.Header{"Content-Type": {"application/json"}}, nil},
	} {
		t.Run(c.name, func(t *testing.T) {
			locks := memlock.New()
			var opts []middleware.Option
			methods := []string{http.MethodPost} // one for each client
			if c.shared {
				opts = append(opts, middleware.WithJoin(join.New(nil)))
				methods = append(methods, http.MethodPost)
			}
			if c.logged {
				log, err := resume.For(locks)
				require.NoError(t, err)
				opts = append(opts, middleware.WithResume(log, user))
				methods = append(methods, http.MethodGet)
			}

			g, finish := newGuard(t, locks, opts...), make(chan struct{})
			mux := http.NewServeMux()
			mux.HandleFunc("GET /", g.Resume)
			mux.Handle("POST /", wrap(g, func(w http.ResponseWriter, _ *http.Request) {
				maps.Copy(w.Header(), c.header)
				write(w, "data: 1\n\n")
				flush(w)
				<-finish
			}))
			srv := serve(t, http1, mux)
			defer close(finish)

			for i, method := range methods {
				resp, err := srv.Client().Do(request(t, method, srv.URL))
				require.NoError(t, err)
				t.Cleanup(func() { _ = resp.Body.Close() })
				_, err = io.ReadFull(resp.Body, make([]byte, 1))
				require.NoError(t, err)
				assert.Equal(t, c.want, resp.Header.Values(buffering), "client %d, %s", i, method)
			}
		})
	}
}
