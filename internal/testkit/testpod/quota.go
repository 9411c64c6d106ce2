package main

import (
	"errors"
	"fmt"
	"net/http"
	"strconv"
	"strings"
	"time"

	"github.com/redis/go-redis/v9"

	"github.com/reqlock/reqlock/keyfuncs"
	"github.com/reqlock/reqlock/middleware/quota"
	"github.com/reqlock/reqlock/middleware/redislock"
)

// limits is a flag.Value. The package comment describes its syntax.
type limits []quota.Limit

func (ls *limits) String() string { return "" }

func (ls *limits) Set(text string) error {
	for item := range strings.SplitSeq(text, ",") {
		kind, rest, _ := strings.Cut(item, "=")
		number, window, _ := strings.Cut(rest, "/")
		n, err := strconv.ParseInt(number, 10, 64)
		if err != nil {
			return fmt.Errorf("%s: %w", item, err)
		}

		if window == "month" {
			*ls = append(*ls, limit(kind, n, quota.PerMonth(nil)))
			continue
		}

		length, err := time.ParseDuration(window)
		if err != nil && kind != "slots" {
			return fmt.Errorf("%s: %w", item, err)
		}
		*ls = append(*ls, limit(kind, n, length))
	}
	return nil
}

// limit returns the limit of the given kind. For an unknown kind it returns the zero Limit, which
// makes every request fail.
func limit[W quota.Window](kind string, n int64, w W) quota.Limit {
	switch kind {
	case "slots":
		return quota.Concurrent(n)
	case "requests":
		return quota.Requests(n, w)
	case "tokens":
		return quota.Tokens(n, w)
	default:
		return quota.Limit{}
	}
}

func (ls limits) budget(locks *redislock.Locker) *quota.Budget {
	return quota.New(locks, keyfuncs.Header("X-User"), func(*http.Request) []quota.Limit { return ls },
		quota.WithEstimate(func(r *http.Request, _ []byte) quota.Estimate {
			reserve, _ := strconv.ParseInt(r.URL.Query().Get("reserve"), 10, 64)
			return quota.Estimate{Prompt: reserve}
		}))
}

// A spender is the handler that is used with -limits.
type spender struct{ rdb *redis.Client }

func (s spender) ServeHTTP(w http.ResponseWriter, r *http.Request) {
	work, err := time.ParseDuration(r.URL.Query().Get("work"))
	spend, err2 := strconv.ParseInt(r.URL.Query().Get("spend"), 10, 64)
	if err := errors.Join(err, err2); err != nil {
		http.Error(w, err.Error(), http.StatusBadRequest)
		return
	}

	began, err := s.rdb.Time(r.Context()).Result()
	if err != nil {
		http.Error(w, err.Error(), http.StatusInternalServerError)
		return
	}
	_, _ = fmt.Fprintf(w, "began %d\n", began.UnixMilli())
	_ = http.NewResponseController(w).Flush()

	finished := time.NewTimer(work)
	defer finished.Stop()
	select {
	case <-finished.C:
	case <-r.Context().Done():
	}

	reserved, _ := quota.From(r.Context())
	_, _ = fmt.Fprintf(w, "settled %v\n", reserved.Settle(r.Context(), spend))
}
