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
// and correct an account.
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
