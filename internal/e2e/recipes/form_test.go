package recipes_test

import (
	"context"
	"fmt"
	"net/http"
	"net/http/httptest"
	"sync/atomic"
	"testing"
	"testing/synctest"
	"time"

	"github.com/gin-gonic/gin"
	"github.com/stretchr/testify/assert"
	"github.com/stretchr/testify/require"

	"github.com/reqlock/reqlock/internal/testkit/bubble"
	"github.com/reqlock/reqlock/internal/testkit/sitetest"
	"github.com/reqlock/reqlock/middleware/redsynclock"
)

// On a double click, a browser cancels the first request and shows the response to the second.
func TestDoubleClickOnAFormOrdersOnce(t *testing.T) {
	for name, test := range map[string]struct {
		header, value string
		secondPod     int
	}{
		"a private response on the same pod": {"Cache-Control", "no-store", 0},
		"a private response on another pod":  {"Cache-Control", "no-store", 1},
		"a cookie on the same pod":           {"Set-Cookie", "flash=ordered", 0},
		"a cookie on another pod":            {"Set-Cookie", "flash=ordered", 1},
	} {
		t.Run(name, func(t *testing.T) {
			bubble.Test(t, func(t *testing.T) {
				var orders atomic.Int32
				pods := startFormPods(t, func(c *gin.Context) {
					time.Sleep(20 * time.Second)
					assert.NoError(t, c.Request.Context().Err())
					c.Header(test.header, test.value)
					c.Redirect(http.StatusSeeOther, fmt.Sprintf("/orders/%d/%s", orders.Add(1), c.PostForm("item")))
				})
				submit := func(ctx context.Context, pod int, form string) *httptest.ResponseRecorder {
					return postInMemory(pods[pod], "/checkout", sitetest.Context(ctx), sitetest.Set("X-User", "ann"),
						sitetest.Set("Content-Type", "application/x-www-form-urlencoded"), sitetest.Body(form))
				}

				firstClick, cancel := context.WithCancel(t.Context())
				go submit(firstClick, 0, "form_id=a&item=tea")
				synctest.Wait()
				cancel()
				synctest.Wait()

				for _, action := range []string{"second click", "later click"} {
					got := submit(t.Context(), test.secondPod, "form_id=a&item=tea")
					assert.Equal(t, http.StatusSeeOther, got.Code, "%s: %s", action, got.Body)
					assert.Equal(t, "/orders/1/tea", got.Header().Get("Location"), action)
				}

				assert.Equal(t, http.StatusUnprocessableEntity, submit(t.Context(), test.secondPod, "form_id=a&item=cake").Code)
				assert.Equal(t, http.StatusBadRequest, submit(t.Context(), test.secondPod, "item=tea").Code)
				assert.Equal(t, "/orders/2/tea", submit(t.Context(), test.secondPod, "form_id=b&item=tea").Header().Get("Location"))
			})
		})
	}
}

// startFormPods starts two pods on redsynclock, which shares no running response between them.
func startFormPods(t *testing.T, checkout gin.HandlerFunc) (pods [2]*gin.Engine) {
	store := bubble.NewStore(t, bubble.Single)
	for i := range pods {
		locks, err := redsynclock.New(store.NewLink().Client())
		require.NoError(t, err)
		t.Cleanup(func() { _ = locks.Close() })

		pods[i] = gin.New()
		require.NoError(t, addForm(pods[i], locks, user, checkout))
	}
	return pods
}
