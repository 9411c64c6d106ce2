package operation

import (
	"context"
	"strconv"
	"time"

	"github.com/reqlock/reqlock/middleware/records"
)

const (
	// lateResultWait is the time for which a claim without a holder still counts as running. After
	// an outage, its owner can reach the store later than the process that has received a retry.
	lateResultWait = 5 * time.Second

	// An idle or new process has seen no outage. It waits only for claims of this age. A younger
	// claim has not lost a lease with the default TTL to an outage. An older one usually comes from
	// a crash, and a wait would cost a webhook sender one of its rare retries.
	minDoubtfulAge, maxDoubtfulAge = 5 * time.Second, time.Minute
)

// abandoned reports whether the record with the fence found is a claim that will get no result.
// The caller holds the lock with the fence own.
//
// The first process that finds a claim without a holder decides until when it counts as running,
// and stores that time next to the claim. All retries and repairs therefore agree, and an outage
// of another shard cannot extend the wait.
func (l *Ledger) abandoned(ctx context.Context, id records.ID, found, own uint64, keep time.Duration) (bool, error) {
	if found == 0 || found >= own {
		return false, nil
	}

	id.Name += "-" + strconv.FormatUint(found, 10)
	decided, err := l.Store.Get(ctx, id)
	if err != nil {
		return false, err
	}
	if decided != nil {
		until, _ := strconv.ParseInt(decided.Data, 10, 64) // Other data means no wait.
		left := time.Until(time.UnixMilli(until))
		return left <= 0 || left > 2*lateResultWait, nil // The clock of that process can be wrong.
	}

	var until int64
	age := time.Duration(own-found) * time.Microsecond
	doubtful := age > minDoubtfulAge && age < maxDoubtfulAge
	if doubtful || l.pending.FailedRecently() {
		until = time.Now().Add(lateResultWait).UnixMilli()
	}
	_, err = l.Store.Write(ctx, id, own, strconv.FormatInt(until, 10), max(keep, 2*lateResultWait))
	return until == 0, err
}
