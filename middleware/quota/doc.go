// Package quota limits the requests, model tokens and money of users, teams and the whole service
// across processes. Create a [Budget] with [For]:
//
//	limits := func(*http.Request) []quota.Limit {
//		return []quota.Limit{
//			quota.Requests(60, time.Minute),
//			quota.Tokens(5_000_000, quota.PerMonth(nil)),
//			quota.Concurrent(4),
//		}
//	}
//	budget, err := quota.For(locks, []quota.Scope{{Name: "user", Subject: user, Limits: limits}})
//	if err != nil {
//		return err
//	}
//	guarded := httplock.New(locks, key, middleware.WithQuota(budget),
//		middleware.WithMaxHold(10*time.Minute)) // longer than your longest answer
//
// Before its handler runs, a request reserves from all its limits or from none. If a limit is
// exceeded, the request gets 429. When the handler returns, the usage that the response reports
// replaces the estimate. [WithEstimate] overrides the estimate, and [From] lets a handler set the
// charge. Rejected, joined and replayed requests cost nothing.
//
// That is exact for a proxy. If the handler adds to the prompt, chooses the model or calls it
// several times, use [WithTransport] and give the SDK [Transport], which charges each outgoing call.
//
// [Cost] and [WithPrices] limit money. [Budget.Balance], [Budget.Adjust] and [Budget.Reset] show
// and correct an account. [PerMonthFrom] restarts a limit on each subscriber's billing date.
//
// # Charges without the transport
//
// Without [WithTransport], the guard reads the response to the client, and the first of these rules
// that matches sets the charge. Calls from [Reservation.Add] are charged in addition.
//
//  1. If the handler has called [Reservation.Settle] or [Reservation.Cancel], the charge is the
//     argument of Settle, or 0.
//  2. A request is free if it only counts tokens, polls a provider's long-running operation, or
//     fetches or cancels a stored answer, as GET /v1/responses/{id} does.
//  3. If the handler has called Add, its response is free if it has the handler's own format, or
//     if it is a model's response that ends normally without usage.
//  4. A call with "background" that still runs at the provider costs the reservation, or its output
//     if that is more.
//  5. A model's response with its final usage costs that usage.
//  6. A model's response that is incomplete or has no usage costs the prompt and the output so far.
//     So does a stream of the handler's own events.
//  7. The prompt alone is charged if the handler panicked or was cancelled, or if a model's response
//     is only an error with the status 200.
//  8. A response is free if its status is 400 or higher, or if a gin handler only set an error.
//  9. Any other response costs the reservation.
//
// # Requirements
//
//   - The subject must come from authentication. A client that chooses its subject has
//     unlimited budgets.
//   - Redis must not evict keys and should be persistent. Lost counters can be spent again.
//   - With a [Calendar], the clocks of all processes must agree to within a day. All other times
//     come from Redis.
//   - Compression middleware must be outside the guard, so that responses can be read.
//
// The manual describes [charges, headers and outages] and the [supported model APIs].
//
// [charges, headers and outages]: https://github.com/reqlock/reqlock/blob/main/docs/reference/quotas.md
// [supported model APIs]: https://github.com/reqlock/reqlock/blob/main/docs/reference/models.md
package quota
