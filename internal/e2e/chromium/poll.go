package chromium

import (
	"context"
	"fmt"
	"time"

	"github.com/chromedp/cdproto/runtime"
	"github.com/chromedp/chromedp"
)

const pollTimeout = 30 * time.Second

const pollScript = `(async () => {
	for (;;) {
		const value = await (%s);
		if (value) return value;
		await new Promise(requestAnimationFrame);
	}
})()`

// Poll waits until a JavaScript expression is truthy in the current document, and returns its value.
//
// chromedp.Poll addresses the document by a cached ID. Navigate can return before chromedp has
// updated that ID, and chromedp.Poll then fails with "Cannot find context with specified id".
func Poll[T any](expression string) chromedp.Action[T] {
	evaluate := chromedp.Evaluate[T](fmt.Sprintf(pollScript, expression), func(p *runtime.EvaluateParams) {
		p.AwaitPromise = new(true)
		p.UserGesture = new(true)
	})

	return func(ctx context.Context, target *chromedp.Target) (T, error) {
		ctx, cancel := context.WithTimeout(ctx, pollTimeout)
		defer cancel()
		return evaluate(ctx, target)
	}
}
