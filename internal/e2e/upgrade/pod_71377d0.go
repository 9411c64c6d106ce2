package main

import (
	"context"
	"log"
	"net/http"
	"net/http/httptest"
	"time"

	"github.com/jackc/pgx/v5"
	"github.com/jackc/pgx/v5/pgxpool"

	"github.com/reqlock/reqlock/keyfuncs"
	"github.com/reqlock/reqlock/middleware"
	"github.com/reqlock/reqlock/middleware/pglock"
	"github.com/reqlock/reqlock/middleware/redislock"
	"github.com/reqlock/reqlock/middleware/redsynclock"
	"github.com/reqlock/reqlock/middleware/replay"
	"github.com/reqlock/reqlock/middleware/resume"
	"github.com/reqlock/reqlock/middleware/zklock"
)

// This file may use only the API of release 71377d0.
func init() {
	setups["resume"] = (*pod).useResume
	setups["redsynclock"] = (*pod).useRedsynclock
	setups["pglock"] = (*pod).usePglock
	setups["zklock"] = (*pod).useZklock
}

func (p *pod) useResume(addr string) {
	locks := must(redislock.New(redisClient(addr)))
	p.locks = locks
	guard := p.route("resume", p.relay, middleware.WithResume(resume.New(locks), keyfuncs.Const("ann")))
	p.mux.HandleFunc("GET /resume/{key}", guard.Resume)
}

func (p *pod) useRedsynclock(addr string) {
	p.locks = must(redsynclock.New(redisClient(addr)))
	p.useRedisStore(must(redislock.New(redisClient(addr))))
}

func (p *pod) useZklock(addr string) { p.locks = must(zklock.New([]string{addr})) }

func (p *pod) usePglock(url string) {
	ctx := context.Background()
	db := must(pgxpool.New(ctx, url))
	// Only the first pod migrates, so the second pod must work with the other version's tables.
	if _, err := db.Exec(ctx, "SELECT FROM reqlock_locks"); err != nil {
		if err := pglock.Migrate(ctx, db); err != nil {
			log.Fatal(err)
		}
	}
	store := must(pglock.NewStore(db))
	p.locks = must(pglock.New(db))
	p.route("replay", p.relay, middleware.WithReplay(replay.NewWithStore(store, time.Hour, replay.WithUnkeyed(time.Hour))))
	p.route("transaction", p.transact(db), middleware.WithReplay(replay.NewWithStore(store, time.Hour, replay.WithTransactions())))
}

// transact returns a handler that commits the response of relay before it sends it.
func (p *pod) transact(db *pgxpool.Pool) http.HandlerFunc {
	return func(w http.ResponseWriter, r *http.Request) {
		relayed := httptest.NewRecorder()
		p.relay(relayed, r)
		resp := replay.Response{Status: relayed.Code, Header: relayed.Header(), Body: relayed.Body.Bytes()}
		save := func(tx pgx.Tx) error { return replay.Save(r.Context(), pglock.Tx(tx), resp) }
		if err := pgx.BeginFunc(r.Context(), db, save); err != nil {
			http.Error(w, err.Error(), http.StatusInternalServerError)
			return
		}
		resp.Send(w)
	}
}
