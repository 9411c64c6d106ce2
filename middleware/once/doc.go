// Package once runs a function once for each ID, across all processes. Use it in queue consumers
// and scheduled jobs, where the same message or period can arrive several times.
//
//	runner, err := once.New(locks, "invoices", 7*24*time.Hour)
//	…
//	number, replayed, err := once.Do(ctx, runner, msg.ID, sendInvoice)
//
// Acknowledge the message if err is nil, and let the queue deliver it again otherwise.
//
// [Do] stores a claim before the function starts, and the result after it has returned. If the
// process dies between the two, later calls return [ErrOutcomeUnknown] until an operator repairs
// the record; see [Runner.State]. There are two ways to avoid that:
//
//   - If all effects are in PostgreSQL, use [WithTransactions] and [Save].
//   - If a second run is harmless, for example because the function passes [OperationID] to its
//     provider, use [WithRepeatable]. The provider must remember that ID for as long as the message
//     can arrive again. Stripe can forget it after a day.
//
// If the store loses a record, or the record expires, the function runs again. See
// https://github.com/reqlock/reqlock/blob/main/docs/reference/once.md.
package once
