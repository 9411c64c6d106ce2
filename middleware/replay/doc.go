// Package replay records responses and replays them to retries. A client that has
// lost a response can repeat its request, and the handler does not run twice. Create
// the Recorder with [For], or use package preset for payments, double clicks and webhooks.
//
//	recorder, err := replay.For(locks, 24*time.Hour)
//	…
//	guarded := httplock.New(locks, key, middleware.WithReplay(recorder),
//		middleware.WithCaller(user), middleware.WithDetach(time.Minute))
//
// A client marks the attempts of one request with the same Idempotency-Key header
// (draft-ietf-httpapi-idempotency-key-header). [WithUnkeyed] also records requests
// without that header. The manual lists what a retry gets in each situation:
// https://github.com/reqlock/reqlock/blob/main/docs/reference/retries.md.
//
// A 5xx is not recorded, so its retry runs the handler again; see [Storable]. If a call to a provider
// may have taken effect, call [MarkUnknown] before you respond.
//
// # Guarantees
//
// The Recorder stores a claim before the handler starts, so two attempts never both
// run. If a process is suspended until its lease expires, it cannot overwrite the
// claim or the record of a later attempt. If the outcome of an attempt is unknown,
// retries are rejected, unless [WithRepeatable] is set. An operator can repair such a
// record; see [Recorder.State]. [OperationID] gives a provider an idempotency key.
//
// # Transactions
//
// If the records are in the application's database, a handler can [Save] its response in
// its own transaction. With [WithTransactions], the outcome is then never unknown. See
// https://github.com/reqlock/reqlock/blob/main/docs/reference/transactions.md.
//
// # Requirements
//
//   - The guard's key must name the user, or a resource of one user. If users share a
//     key, middleware.WithCaller must name the user.
//   - Redis must not evict keys, and should be persistent.
//   - The lifetime of records should exceed the time for which clients retry, and the
//     duration of the slowest handler, because claims have the same lifetime.
//   - A rate limit should come before the guard, because clients decide how many
//     records are created.
//   - Compression, CORS and request IDs should come before the guard, so that each
//     response gets its own.
//   - A handler that cannot finish a stream must panic with http.ErrAbortHandler,
//     unless [Complete] or [WithComplete] detects the truncation.
//
// # Limits
//
// If the store loses a record, the next retry runs the handler again. Nothing is recorded
// under lock.Open, or while a request runs on the guard's fallback.
package replay
