// Package once runs a function once for each ID, across all processes. Use it in queue consumers
// and scheduled jobs, where the same message or period can arrive several times.
//
//	runner, err := once.New(locks, "invoices", 7*24*time.Hour)
//	if err != nil {
//		return err
//	}
//	_, _, err = once.Do(context.WithoutCancel(ctx), runner, invoiceID, sendInvoice)
//
// The ID must name the work, and not the message. Acknowledge the message if err is nil, and try
// again after a pause otherwise. After [ErrOutcomeUnknown] or the last attempt, move the message to a
// dead-letter queue. The manual has a complete consumer for asynq.
//
// If the function fails between two writes, the next call repeats the first write. To prevent that,
// give each write its own Do and ID. WithoutCancel keeps SIGTERM from stopping the function. At
// shutdown, wait for [Do] before you close the Locker, as [github.com/reqlock/reqlock] shows.
//
// # Scheduled jobs
//
// Use the period as the ID, and keep the records for at least two periods:
//
//	runner, err := once.New(locks, "reports", 7*24*time.Hour) // at start-up
//
// In this nightly job, due is the run's scheduled time, or time.Now() before its first attempt. A
// retry must keep due. Otherwise a retry after midnight takes the next night's ID, and that night
// gets no report.
//
// Each run also checks the previous night, because nothing else reports a missed period. [lock.Do]
// keeps a slow run from overlapping the next period:
//
//	day := due.In(zone) // your scheduler's *time.Location, the same everywhere
//	period := day.Format(time.DateOnly)
//	previous := day.AddDate(0, 0, -1).Format(time.DateOnly)
//
//	ctx = context.WithoutCancel(ctx)
//	return lock.Do(ctx, locks, "job:report", lock.Options{}, func(ctx context.Context) error {
//		state, err := runner.State(ctx, previous)
//		if err != nil {
//			return err
//		}
//		if state != records.Complete {
//			slog.Warn("a report is missing", "period", previous, "state", state)
//		}
//
//		_, _, err = once.Do(ctx, runner, period, writeReport)
//		return err
//	})
//
// Do does not repeat a failed job by itself. After any error, start the job again with the same due
// time. That includes [lock.ErrBusy], and ErrOutcomeUnknown, which can come from a Do inside the
// job. If writeReport hangs, it blocks all later periods until the process exits.
//
// If the job bills many accounts, give each account its own Do on a second Runner, and continue
// after an account's error. Give only the job's Runner [WithRepeatable]. After a crash, only the
// account that was being charged then waits for a repair.
//
// # Unknown outcomes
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
// If a record expires, the function runs again. It can also run again if the store loses the record. See
// https://github.com/reqlock/reqlock/blob/main/docs/reference/once.md.
package once
