package existing_test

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

	"github.com/reqlock/reqlock/internal/testkit/sitetest"
	"github.com/reqlock/reqlock/middleware/memlock"
)

// On a double click, a browser cancels the first request and shows the response to the second.
func TestDoubleClickOnAFormOrdersOnce(t *testing.T) {
	for header, value := range map[string]string{"Cache-Control": "no-store", "Set-Cookie": "flash=ordered"} {
		t.Run(header, func(t *testing.T) {
			synctest.Test(t, func(t *testing.T) {
				var orders atomic.Int32
				router := gin.New()
				require.NoError(t, addForm(router, memlock.New(), user, user, func(c *gin.Context) {
					time.Sleep(10 * time.Second)
					assert.NoError(t, c.Request.Context().Err())
					c.Header(header, value)
					c.Redirect(http.StatusSeeOther, fmt.Sprintf("/orders/%d/%s", orders.Add(1), c.PostForm("item")))
				}))
				submit := func(ctx context.Context, form string) *httptest.ResponseRecorder {
					return postInMemory(router, "/checkout", sitetest.Context(ctx), sitetest.Set("X-User", "ann"),
						sitetest.Set("Content-Type", "application/x-www-form-urlencoded"), sitetest.Body(form))
				}

				firstClick, cancel := context.WithCancel(t.Context())
				go submit(firstClick, "form_id=a&item=tea")
				synctest.Wait()
				cancel()
				synctest.Wait()

				for _, action := range []string{"second click", "later click"} {
					got := submit(t.Context(), "form_id=a&item=tea")
					assert.Equal(t, http.StatusSeeOther, got.Code, "%s: %s", action, got.Body)
					assert.Equal(t, "/orders/1/tea", got.Header().Get("Location"), action)
				}

				assert.Equal(t, http.StatusUnprocessableEntity, submit(t.Context(), "form_id=a&item=cake").Code)
				assert.Equal(t, http.StatusBadRequest, submit(t.Context(), "item=tea").Code)
				assert.Equal(t, "/orders/2/tea", submit(t.Context(), "form_id=b&item=tea").Header().Get("Location"))
			})
		})
	}
}
