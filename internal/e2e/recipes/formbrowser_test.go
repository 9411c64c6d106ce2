package recipes_test

import (
	"context"
	"fmt"
	"net/http"
	"sync/atomic"
	"testing"
	"time"

	"github.com/chromedp/chromedp"
	"github.com/gin-gonic/gin"
	"github.com/stretchr/testify/assert"
	"github.com/stretchr/testify/require"

	"github.com/reqlock/reqlock/internal/e2e/chromium"
	"github.com/reqlock/reqlock/internal/testkit"
	"github.com/reqlock/reqlock/internal/testkit/sitetest"
	"github.com/reqlock/reqlock/keyfuncs"
	"github.com/reqlock/reqlock/middleware/lock"
	"github.com/reqlock/reqlock/middleware/memlock"
)

// This file runs the section "An HTML form" of docs/guides/double-clicks.md in Chromium.

func TestFormInChromiumOrdersOnceOnADoubleClick(t *testing.T) {
	site := openForm(t)
	site.enter("12345")
	site.awaitsSecondClick.Store(true)

	site.do(chromedp.MouseClickXY(50, 50))
	site.awaitCount(&site.orders, 1)
	site.do(chromedp.MouseClickXY(50, 50, chromedp.ClickCount(2)))

	assert.Equal(t, "Order 1", site.text("h1"))
	assert.EqualValues(t, 1, site.orders.Load())
}

func TestFormInChromiumAcceptsACorrectedInput(t *testing.T) {
	site := openForm(t)

	site.enter("1")
	site.submit()
	assert.Contains(t, site.text("form"), "Enter five digits.")

	site.enter("12345")
	site.submit()
	assert.Equal(t, "Order 1", site.text("h1"))
}

func TestFormInChromiumShowsADenial(t *testing.T) {
	for status, prepare := range map[int]func(*formSite){
		http.StatusConflict: func(site *formSite) {
			site.panics.Store(true)
			site.submitAndKeepForm()
			site.enter("12345")
		},
		http.StatusUnprocessableEntity: func(site *formSite) {
			site.submitAndKeepForm()
			site.enter("54321")
		},
		http.StatusTooManyRequests: func(site *formSite) { site.locks.err.Store(lock.ErrQueueFull) },
		http.StatusServiceUnavailable: func(site *formSite) {
			site.locks.err.Store(&lock.UnavailableError{Err: lock.ErrUnavailable, After: time.Minute})
		},
	} {
		t.Run(http.StatusText(status), func(t *testing.T) {
			site := openForm(t)
			site.enter("12345")
			prepare(site)

			assert.Equal(t, status, site.submit())
			assert.Contains(t, site.text("body"), "check your orders")
		})
	}
}

// A formSite is a shop with the guide's form, and a tab that shows this form.
type formSite struct {
	t       *testing.T
	tab     context.Context
	formURL string
	locks   failingLocker

	posts, orders atomic.Int32

	awaitsSecondClick atomic.Bool // whether an order lasts until the second request has arrived
	panics            atomic.Bool // whether the handler panics after it has ordered
}

// formHead puts the button at a known position.
const formHead = `<!doctype html><style>button { position: fixed; top: 0; left: 0; width: 100px; height: 100px }</style>`

func openForm(t *testing.T) *formSite {
	site := &formSite{t: t, locks: failingLocker{Locker: memlock.New()}}

	router := gin.New()
	router.Use(gin.CustomRecoveryWithWriter(nil, func(c *gin.Context, _ any) { c.String(http.StatusInternalServerError, "failed") }))
	router.GET("/checkout", func(c *gin.Context) { site.render(c, http.StatusOK, "") })
	router.GET("/orders/:id", func(c *gin.Context) { c.Data(http.StatusOK, "text/html", []byte("<h1>Order "+c.Param("id"))) })
	router.Use(func(c *gin.Context) {
		if c.Request.Method == http.MethodPost {
			site.posts.Add(1)
		}
	})
	require.NoError(t, addForm(router, &site.locks, keyfuncs.Const("ann"), site.checkout))
	site.formURL = sitetest.Serve(t, router, false).URL + "/checkout"

	site.tab = chromium.Tab(t)
	site.do(chromedp.Navigate(site.formURL))
	return site
}

func (site *formSite) render(c *gin.Context, status int, problem string) {
	c.Status(status)
	c.Header("Content-Type", "text/html")
	fmt.Fprint(c.Writer, formHead)
	assert.NoError(site.t, orderForm.Execute(c.Writer, gin.H{"Postcode": c.PostForm("postcode"), "Error": problem}))
}

func (site *formSite) checkout(c *gin.Context) {
	if len(c.PostForm("postcode")) != 5 {
		site.render(c, http.StatusUnprocessableEntity, "Enter five digits.")
		return
	}

	order := site.orders.Add(1)
	if site.awaitsSecondClick.Load() {
		site.awaitCount(&site.posts, 2)
	}
	if site.panics.Load() {
		panic("a bug after the order")
	}
	c.Redirect(http.StatusSeeOther, fmt.Sprint("/orders/", order))
}

func (site *formSite) awaitCount(counter *atomic.Int32, n int32) {
	assert.Eventually(site.t, func() bool { return counter.Load() >= n }, testkit.LongTimeout, time.Millisecond)
}

func (site *formSite) do(step chromedp.Action[chromedp.Void]) {
	require.NoError(site.t, chromedp.Do(site.tab, step))
}

func (site *formSite) enter(postcode string) {
	site.do(chromedp.SetValue(chromedp.CSS("[name=postcode]"), postcode))
}

// submit clicks the button, and returns the status of the next page.
func (site *formSite) submit() int {
	response, err := chromedp.RunResponse(site.tab, chromedp.MouseClickXY(50, 50))
	require.NoError(site.t, err)
	return int(response.Status)
}

func (site *formSite) text(selector string) string {
	text, err := chromedp.Run(site.tab, chromedp.Text(chromedp.CSS(selector)))
	require.NoError(site.t, err)
	return text
}

// submitAndKeepForm submits the form, and then restores its form_id, as Back does.
func (site *formSite) submitAndKeepForm() {
	field := chromedp.CSS("[name=form_id]")
	id, err := chromedp.Run(site.tab, chromedp.Value(field))
	require.NoError(site.t, err)

	site.submit()
	site.do(chromedp.Navigate(site.formURL))
	site.do(chromedp.SetValue(field, id))
}

// A failingLocker grants no key after a test has stored an error.
type failingLocker struct {
	*memlock.Locker
	err atomic.Value
}

func (l *failingLocker) Acquire(ctx context.Context, key string, o lock.Options) (lock.Lease, error) {
	if err, ok := l.err.Load().(error); ok {
		return nil, err
	}
	return l.Locker.Acquire(ctx, key, o)
}
