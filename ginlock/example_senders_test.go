package ginlock_test

import (
	"context"
	"fmt"
	"net/http"
	"net/http/httptest"
	"time"

	"github.com/gin-gonic/gin"

	"github.com/reqlock/reqlock/ginlock"
	"github.com/reqlock/reqlock/keyfuncs"
	"github.com/reqlock/reqlock/middleware"
	"github.com/reqlock/reqlock/middleware/memlock"
)

// ignoreDisconnect hides a disconnect from the guard. It must come before the guard, because inside
// the guard it would also hide a lost lease from the handler.
func ignoreDisconnect(c *gin.Context) {
	c.Request = c.Request.WithContext(context.WithoutCancel(c.Request.Context()))
}

// A sensor sends an event, and disconnects without waiting for the response. If the guard notices that
// before the handler starts, the handler does not run, even with WithDetach.
func Example_ignoreDisconnect() {
	locks := memlock.New() // or any other Locker
	key := keyfuncs.Join(keyfuncs.Const("sensor"), keyfuncs.PathValue("sensor"))
	guarded := ginlock.New(locks, key,
		middleware.WithMaxHold(time.Minute), // ignoreDisconnect also removes outer deadlines.
		middleware.WithWait(time.Minute),    // A sensor does not retry after 429, so the wait
		middleware.WithMaxQueue(1000))       // and the queue must cover its largest burst.

	router := gin.New()
	router.POST("/sensors/:sensor/events", ignoreDisconnect, guarded, func(c *gin.Context) {
		fmt.Println("saved the event of", c.Param("sensor"))
		c.Status(http.StatusNoContent)
	})

	ctx, disconnect := context.WithCancel(context.Background())
	disconnect()
	router.ServeHTTP(httptest.NewRecorder(), httptest.NewRequestWithContext(ctx, http.MethodPost, "/sensors/s1/events", nil))
	// Output: saved the event of s1
}
