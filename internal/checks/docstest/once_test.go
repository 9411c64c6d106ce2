package docstest_test

import (
	"context"
	"errors"
	"io"
	"log"
	"log/slog"
	"regexp"
	"strings"
	"sync"
	"sync/atomic"
	"testing"
	"testing/synctest"
	"time"

	"github.com/jackc/pgx/v5/pgxpool"
	"github.com/stretchr/testify/assert"
	"github.com/stretchr/testify/require"

	"github.com/reqlock/reqlock/internal/testkit/pgtest"
	"github.com/reqlock/reqlock/internal/testkit/redistest"
	"github.com/reqlock/reqlock/keyfuncs"
	"github.com/reqlock/reqlock/middleware/lock"
	"github.com/reqlock/reqlock/middleware/memlock"
	"github.com/reqlock/reqlock/middleware/once"
	"github.com/reqlock/reqlock/middleware/pglock"
	"github.com/reqlock/reqlock/middleware/records"
)

// This file holds the code of docs/reference/once.md. The comment of package once has the nightly job too.
// The consumer for asynq is in internal/e2e/queues.

func onceConsume(ctx context.Context, locks lock.Locker, invoiceID string, sendInvoice func(context.Context) (int, error)) error {
	runner, err := once.New(locks, "invoices", 7*24*time.Hour)
	if err != nil {
		return err
	}
	_, _, err = once.Do(context.WithoutCancel(ctx), runner, invoiceID, sendInvoice)
	return err
}

func TestConsumerFinishesItsMessageAfterSIGTERM(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		locks := memlock.New()
		var invoice twoWrites

		_ = onceConsume(cancelledBetweenWrites(t), locks, "invoice", invoice.runWithResult)
		require.NoError(t, onceConsume(t.Context(), locks, "invoice", invoice.runWithResult))
		invoice.assertRuns(t, 1)
	})
}

func TestMessagesNameACloseDuringAJob(t *testing.T) {
	var logged strings.Builder
	defer log.SetOutput(log.Writer())
	log.SetOutput(&logged)
	locks := openRedsync(t, redistest.Start(t).Addr())

	err := onceConsume(t.Context(), locks, "invoice", func(ctx context.Context) (int, error) {
		require.NoError(t, locks.(io.Closer).Close())
		return 0, context.Cause(ctx)
	})
	assert.ErrorIs(t, err, once.ErrOutcomeUnknown)
	assert.ErrorContains(t, err, "the Locker was closed")
	assert.Contains(t, logged.String(), "for every job before you call Close")
}

func newReportRunner(t *testing.T, locks lock.Locker) *once.Runner {
	runner, err := once.New(locks, "reports", 100*24*time.Hour)
	require.NoError(t, err)
	return runner
}

func monthlyReport(ctx context.Context, locks lock.Locker, runner *once.Runner, due time.Time, zone *time.Location, writeReport func(context.Context) (int, error)) error {
	day := due.In(zone) // your scheduler's *time.Location, the same everywhere
	period := day.Format("2006-01")
	previous := day.AddDate(0, 0, -day.Day()).Format("2006-01")

	return lock.Do(context.WithoutCancel(ctx), locks, "job:report", lock.Options{}, func(ctx context.Context) error {
		state, err := runner.State(ctx, previous) // runs nothing
		if err != nil {
			return err
		}
		if state != records.Complete { // package middleware/records
			slog.Warn("a report is missing", "period", previous, "state", state)
		}

		_, _, err = once.Do(ctx, runner, period, writeReport)
		return err
	})
}

// sleepUntil advances the fake clock, which starts on 1 January 2000.
func sleepUntil(month time.Month, day int) {
	time.Sleep(time.Until(time.Date(2000, month, day, 0, 0, 0, 0, time.UTC)))
}

func TestMonthlyJobRunsEachPeriodOnceAndReportsAGap(t *testing.T) {
	var logged strings.Builder
	defer log.SetOutput(log.Writer())
	log.SetOutput(&logged)

	synctest.Test(t, func(t *testing.T) {
		locks := memlock.New()
		runner := newReportRunner(t, locks)
		var written []time.Month
		writeReport := func(context.Context) (int, error) {
			written = append(written, time.Now().UTC().Month())
			return 0, nil
		}

		months := []time.Month{time.January, time.March, time.April, time.May}
		for _, month := range months {
			for _, day := range []int{1, 30} {
				sleepUntil(month, day)
				require.NoError(t, monthlyReport(t.Context(), locks, runner, time.Now(), time.UTC, writeReport))
			}
		}
		require.Equal(t, months, written)
	})

	missing := regexp.MustCompile(`period=\S+`).FindAllString(logged.String(), -1)
	require.Equal(t, []string{"period=1999-12", "period=1999-12", "period=2000-02", "period=2000-02"}, missing)
}

// In summer, a month starts in London while UTC still has the previous month.
func TestMonthlyJobAtLocalMidnightSkipsNoMonth(t *testing.T) {
	london, err := time.LoadLocation("Europe/London")
	require.NoError(t, err)

	synctest.Test(t, func(t *testing.T) {
		locks := memlock.New()
		runner := newReportRunner(t, locks)
		var report twoWrites

		for _, month := range []time.Month{time.March, time.April} {
			time.Sleep(time.Until(time.Date(2000, month, 1, 0, 0, 0, 0, london)))
			require.NoError(t, monthlyReport(t.Context(), locks, runner, time.Now(), london, report.runWithResult))
		}
		report.assertRuns(t, 2)
	})
}

func TestMonthlyJobFinishesAfterSIGTERM(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		locks := memlock.New()
		runner := newReportRunner(t, locks)
		var report twoWrites

		_ = monthlyReport(cancelledBetweenWrites(t), locks, runner, time.Now(), time.UTC, report.runWithResult)
		require.NoError(t, monthlyReport(t.Context(), locks, runner, time.Now(), time.UTC, report.runWithResult))
		report.assertRuns(t, 1)
	})
}

func TestMonthlyJobDoesNotOverlapItsNextPeriod(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		locks := memlock.New()
		runner := newReportRunner(t, locks)
		var february twoWrites

		sleepUntil(time.January, 31)
		require.NoError(t, monthlyReport(t.Context(), locks, runner, time.Now(), time.UTC, func(context.Context) (int, error) {
			sleepUntil(time.February, 1)
			require.ErrorIs(t, monthlyReport(t.Context(), locks, runner, time.Now(), time.UTC, february.runWithResult), lock.ErrBusy)
			return 0, nil
		}))
		february.assertRuns(t, 0)

		require.NoError(t, monthlyReport(t.Context(), locks, runner, time.Now(), time.UTC, february.runWithResult))
		february.assertRuns(t, 1)
	})
}

func nightlyReport(ctx context.Context, locks lock.Locker, runner *once.Runner, due time.Time, zone *time.Location, writeReport func(context.Context) (int, error)) error {
	day := due.In(zone) // your scheduler's *time.Location, the same everywhere
	period := day.Format(time.DateOnly)
	previous := day.AddDate(0, 0, -1).Format(time.DateOnly)

	ctx = context.WithoutCancel(ctx)
	return lock.Do(ctx, locks, "job:report", lock.Options{}, func(ctx context.Context) error {
		state, err := runner.State(ctx, previous)
		if err != nil {
			return err
		}
		if state != records.Complete {
			slog.Warn("a report is missing", "period", previous, "state", state)
		}

		_, _, err = once.Do(ctx, runner, period, writeReport)
		return err
	})
}

func repeatReport(ctx context.Context, due time.Time, runReport func(context.Context, time.Time) error) error {
	ctx, cancel := context.WithTimeout(ctx, 6*time.Hour) // ends the attempts, but not a running report
	defer cancel()
	for {
		err := runReport(ctx, due) // the previous sample
		if err == nil {
			return nil
		}

		select {
		case <-time.After(10 * time.Minute):
		case <-ctx.Done():
			return err
		}
	}
}

func TestNightlyJobReportsOnlyAMissedNight(t *testing.T) {
	var logged strings.Builder
	defer log.SetOutput(log.Writer())
	log.SetOutput(&logged)

	synctest.Test(t, func(t *testing.T) {
		locks := memlock.New()
		runner := newReportRunner(t, locks)
		var report twoWrites

		for _, day := range []int{30, 31, 32, 34} { // The 32nd of January is the 1st of February.
			sleepUntil(time.January, day)
			require.NoError(t, nightlyReport(t.Context(), locks, runner, time.Now(), time.UTC, report.runWithResult))
		}
		report.assertRuns(t, 4)
	})

	missing := regexp.MustCompile(`period=\S+`).FindAllString(logged.String(), -1)
	require.Equal(t, []string{"period=2000-01-29", "period=2000-02-02"}, missing)
}

func TestBusyPodsRepeatTheNightlyJobUntilItHasAResult(t *testing.T) {
	failure := errors.New("the report failed")
	cases := map[string]struct {
		firstRun func(context.Context) error
		runs     int32
		err      error
	}{
		"success": {firstRun: func(context.Context) error { return nil }, runs: 1},
		"failure": {firstRun: func(context.Context) error { return failure }, runs: 2},
		"unknown": {firstRun: func(ctx context.Context) error { once.MarkUnknown(ctx); return failure }, runs: 1, err: once.ErrOutcomeUnknown},
	}
	for name, c := range cases {
		t.Run(name, func(t *testing.T) {
			synctest.Test(t, func(t *testing.T) {
				locks := memlock.New()
				runner := newReportRunner(t, locks)
				var runs atomic.Int32
				runReport := func(ctx context.Context, due time.Time) error {
					return nightlyReport(ctx, locks, runner, due, time.UTC, func(ctx context.Context) (int, error) {
						time.Sleep(15 * time.Minute)
						if runs.Add(1) == 1 {
							return 0, c.firstRun(ctx)
						}
						return 0, nil
					})
				}

				time.Sleep(23*time.Hour + 55*time.Minute) // The later attempts are after midnight.
				due := time.Now()
				var pods sync.WaitGroup
				for range 3 {
					pods.Go(func() { assert.ErrorIs(t, repeatReport(t.Context(), due, runReport), c.err) })
					time.Sleep(time.Second) // so that no pod's last attempt finds the lock busy
				}
				pods.Wait()
				require.Equal(t, c.runs, runs.Load())
			})
		})
	}
}

func billAccounts(charges *once.Runner, period string, accounts []string, charge func(context.Context, string) (int, error)) func(context.Context) (int, error) {
	billAll := func(ctx context.Context) (int, error) {
		var errs []error
		for _, account := range accounts {
			_, _, err := once.Do(ctx, charges, keyfuncs.Key(period, account), func(ctx context.Context) (int, error) {
				return charge(ctx, account)
			})
			errs = append(errs, err)
		}
		return len(accounts), errors.Join(errs...)
	}
	return billAll
}

// billing is a nightly job that bills the accounts a, b, c and d.
type billing struct {
	locks        lock.Locker
	job, charges *once.Runner
	faults       map[string]func(context.Context) error // replaces the first charge of an account
	billed       []string
}

func newBilling(t *testing.T, locks lock.Locker, faults map[string]func(context.Context) error) *billing {
	job, err := once.New(locks, "billing", 7*24*time.Hour, once.WithRepeatable())
	require.NoError(t, err)
	charges, err := once.New(locks, "charges", 100*24*time.Hour, once.WithObserver(ignoreEvent))
	require.NoError(t, err)
	return &billing{locks: locks, job: job, charges: charges, faults: faults}
}

func (b *billing) charge(ctx context.Context, account string) (int, error) {
	if fault := b.faults[account]; fault != nil {
		delete(b.faults, account)
		return 0, fault(ctx)
	}
	b.billed = append(b.billed, account)
	return 0, nil
}

func (b *billing) run(ctx context.Context, due time.Time) error {
	billAll := billAccounts(b.charges, due.UTC().Format(time.DateOnly), []string{"a", "b", "c", "d"}, b.charge)
	return nightlyReport(ctx, b.locks, b.job, due, time.UTC, billAll)
}

func TestNightlyJobRetriesOtherAccountsBesideAnUnknownOne(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		failure := errors.New("the provider is down")
		b := newBilling(t, memlock.New(), map[string]func(context.Context) error{
			"b": func(ctx context.Context) error { once.MarkUnknown(ctx); return once.ErrOutcomeUnknown },
			"c": func(context.Context) error { return failure },
		})

		require.ErrorIs(t, repeatReport(t.Context(), time.Now(), b.run), once.ErrOutcomeUnknown)
		assert.Equal(t, []string{"a", "d", "c"}, b.billed)
	})
}

// Like a crash, a panic ends both calls of once.Do without a result.
func TestOnlyTheAccountThatPanickedWaitsForARepair(t *testing.T) {
	b := newBilling(t, openRedsync(t, redistest.Start(t).Addr()), map[string]func(context.Context) error{
		"b": func(context.Context) error { panic("bug") },
	})
	due := time.Date(2000, time.May, 3, 0, 0, 0, 0, time.UTC)

	require.Panics(t, func() { _ = b.run(t.Context(), due) })
	require.ErrorIs(t, b.run(t.Context(), due), once.ErrOutcomeUnknown)
	assert.Equal(t, []string{"a", "c", "d"}, b.billed)

	require.NoError(t, b.charges.AllowRetry(t.Context(), "2000-05-03:b"))
	require.NoError(t, b.run(t.Context(), due))
	assert.Equal(t, []string{"a", "c", "d", "b"}, b.billed)
}

func TestLateRetryOfAScheduledJobKeepsItsPeriod(t *testing.T) {
	cases := map[string]struct {
		job  func(context.Context, lock.Locker, *once.Runner, time.Time, *time.Location, func(context.Context) (int, error)) error
		days []string
	}{
		"nightly": {nightlyReport, []string{"2000-01-30", "2000-01-31", "2000-02-01", "2000-02-02"}},
		"monthly": {monthlyReport, []string{"2000-01-31", "2000-02-29", "2000-03-31", "2000-04-30"}},
	}
	for name, c := range cases {
		t.Run(name, func(t *testing.T) {
			server := redistest.Start(t)
			newPod := func() func(time.Time, func()) error {
				locks := openRedsync(t, server.Addr())
				runner, err := once.New(locks, "reports", 7*24*time.Hour) // at start-up
				require.NoError(t, err)
				return func(due time.Time, write func()) error {
					return c.job(t.Context(), locks, runner, due, time.UTC, func(context.Context) (int, error) {
						write()
						return 0, nil
					})
				}
			}
			first, second := newPod(), newPod()

			var written []string
			for _, day := range c.days {
				due, err := time.Parse(time.DateTime, day+" 23:30:00")
				require.NoError(t, err)
				write := func() { written = append(written, day) }

				require.NoError(t, first(due, func() {
					write()
					require.ErrorIs(t, second(due, write), lock.ErrBusy)
				}))
				require.NoError(t, second(due, write)) // By the clock, this period has ended.
			}
			require.Equal(t, c.days, written)
		})
	}
}

func onceInTransaction(ctx context.Context, runner *once.Runner, pool *pgxpool.Pool, orderID string) (int64, bool, error) {
	invoice, replayed, err := once.Do(ctx, runner, orderID, func(ctx context.Context) (id int64, err error) {
		tx, err := pool.Begin(ctx)
		if err != nil {
			return 0, err
		}
		defer tx.Rollback(ctx)
		if err := tx.QueryRow(ctx, "INSERT INTO invoices DEFAULT VALUES RETURNING id").Scan(&id); err != nil {
			return 0, err
		}
		if err := once.Save(ctx, pglock.Tx(tx), id); err != nil {
			return 0, err
		}
		return id, tx.Commit(context.WithoutCancel(ctx)) // A cancelled COMMIT skips the synchronous standby.
	})
	return invoice, replayed, err
}

func TestRepeatedMessageInsertsOneInvoice(t *testing.T) {
	url := pgtest.Database(t)
	pgtest.Exec(t, url, "CREATE TABLE invoices (id bigserial)")
	pool := pgtest.Pool(t, url)
	require.NoError(t, pglock.Migrate(t.Context(), pool))
	locks, err := pglock.New(pool)
	require.NoError(t, err)
	defer locks.Close()
	runner, err := once.New(locks, "invoices", time.Hour, once.WithTransactions())
	require.NoError(t, err)

	for _, repeated := range []bool{false, true} {
		invoice, replayed, err := onceInTransaction(t.Context(), runner, pool, "order")
		require.NoError(t, err)
		require.EqualValues(t, 1, invoice)
		require.Equal(t, repeated, replayed)
	}
}
