package recipes_test

import (
	"io"
	"net/http"
	"net/http/httptest"
	"testing"
	"testing/synctest"
	"time"

	"github.com/stretchr/testify/assert"
	"github.com/stretchr/testify/require"

	"github.com/reqlock/reqlock/httplock"
	"github.com/reqlock/reqlock/keyfuncs"
	"github.com/reqlock/reqlock/middleware/memlock"
)

func TestDownloadNeitherBlocksNorUndoesALogout(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		manager, routes := scsRoutes(t)
		manager.IdleTimeout = time.Hour
		authorize := func(next http.Handler) http.Handler {
			return http.HandlerFunc(func(w http.ResponseWriter, r *http.Request) {
				if !manager.Exists(r.Context(), "user") {
					w.WriteHeader(http.StatusUnauthorized)
					return
				}
				next.ServeHTTP(w, r)
			})
		}
		download := http.HandlerFunc(func(w http.ResponseWriter, _ *http.Request) {
			time.Sleep(time.Minute)
			_, _ = io.WriteString(w, "file")
		})
		site := withDownloads(manager, httplock.New(memlock.New(), keyfuncs.Const("session")), authorize, routes, download)
		var session *http.Cookie
		get := func(path string) *http.Response {
			r := httptest.NewRequest(http.MethodGet, path, nil)
			if session != nil {
				r.AddCookie(session)
			}
			w := httptest.NewRecorder()
			site.ServeHTTP(w, r)
			return w.Result()
		}

		cookies := get("/login").Cookies()
		require.Len(t, cookies, 1)
		assert.Equal(t, http.StatusUnauthorized, get("/files/report").StatusCode, "without the cookie")

		session = cookies[0]
		downloaded := make(chan int)
		go func() { downloaded <- get("/files/report").StatusCode }()
		synctest.Wait()

		assert.Equal(t, http.StatusOK, get("/logout").StatusCode)
		assert.Equal(t, http.StatusOK, <-downloaded)
		assert.Equal(t, http.StatusUnauthorized, get("/files/report").StatusCode)
	})
}
