package sitetest

import (
	"compress/gzip"
	"net/http"
)

// Gzip compresses every response. Like gin-contrib/gzip, it sets Content-Encoding before it
// calls next.
func Gzip(next http.Handler) http.Handler {
	return http.HandlerFunc(func(w http.ResponseWriter, r *http.Request) {
		w.Header().Set("Content-Encoding", "gzip")
		zipped := gzip.NewWriter(w)
		next.ServeHTTP(gzipWriter{w, zipped}, r)
		_ = zipped.Close()
	})
}

type gzipWriter struct {
	http.ResponseWriter
	zipped *gzip.Writer
}

func (w gzipWriter) Write(p []byte) (int, error) { return w.zipped.Write(p) }
func (w gzipWriter) Unwrap() http.ResponseWriter { return w.ResponseWriter }

func (w gzipWriter) Flush() {
	_ = w.zipped.Flush()
	_ = http.NewResponseController(w.ResponseWriter).Flush()
}

// GzipIfAccepted is like [Gzip], but only for requests that have an Accept-Encoding.
func GzipIfAccepted(next http.Handler) http.Handler {
	return http.HandlerFunc(func(w http.ResponseWriter, r *http.Request) {
		if r.Header.Get("Accept-Encoding") == "" {
			next.ServeHTTP(w, r)
		} else {
			Gzip(next).ServeHTTP(w, r)
		}
	})
}
