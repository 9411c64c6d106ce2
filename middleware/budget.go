package middleware

import (
	"context"
	"net/http"

	"github.com/reqlock/reqlock/middleware/lock"
)

// WithQuota limits the requests and tokens that a subject can spend. By default there
// is no limit. Package quota provides the Budget.
//
// The guard reserves just before the handler runs and settles when it returns.
// Rejected, joined and replayed requests therefore spend nothing. If the quota is used
// up, the guard rejects the request as [RateLimited] or [InsufficientQuota] without
// waiting for the key. If the Budget's store fails, the reason is [Unavailable].
//
// A token limit makes the guard read the body; see [WithMaxBody]. The subject should
// be the user, whatever the guard's key is, and all guards of a service should share
// one Budget. Nested guards with the same Budget charge a request once. With different
// Budgets, each is charged, unless an inner guard responds without running its handler.
func WithQuota(b Budget) Option {
	return option(required("WithQuota: the Budget", b), func(c *config) {
		c.budgetReplaced = c.budgetReplaced || c.budget != nil && !same(c.budget, b)
		c.budget = b
	})
}

// A Budget limits what requests spend. It must be safe for concurrent use.
type Budget interface {
	// Plan returns the Spending of r, or nil if no limit applies. Plan may read r as a
	// key function does. The guard treats an error like that of a key function, unless
	// it is a [DeniedError].
	//
	// body returns the request body, which Plan must not modify. The handler can still
	// read it. The error of body is an *http.MaxBytesError (see [WithMaxBody]), a read
	// error, or a DeniedError that Plan should return.
	Plan(r *http.Request, body func() ([]byte, error)) (Spending, error)
}

// A Spending is the quota use of one request. The guard calls its methods in this
// order and never concurrently. It always calls Settle if Reserve has succeeded.
type Spending interface {
	// Look is called before a request waits for its key. It returns a [DeniedError] if
	// Reserve would return one. The guard ignores other errors.
	Look(ctx context.Context) error

	// Reserve is called just before the handler runs. The error is a DeniedError, the
	// cause of ctx or the error of an unavailable store.
	Reserve(ctx context.Context) (lock.Reserved, error)

	// Begin returns the writer and the request for the handler. The writer has the
	// optional interfaces of w.
	Begin(w http.ResponseWriter, r *http.Request) (http.ResponseWriter, *http.Request)

	// Settle replaces the reservation with the actual use, which is zero if Begin was
	// not called. cause has the same meaning as for [Claim.End].
	Settle(ctx context.Context, cause error) lock.Settled
}
