// Bot answers messages without a page, and posts the answers from OnRest. It reports each of its
// stages to the mock at TOOLS_URL, so that a test can hold it there.
package main

import (
	"context"
	"errors"
	"fmt"
	"log"
	"net"
	"net/http"
	"os"
	"os/signal"
	"syscall"
	"time"

	"github.com/jackc/pgx/v5/pgxpool"
	"github.com/redis/go-redis/v9"

	"github.com/reqlock/reqlock/middleware/agent"
	"github.com/reqlock/reqlock/middleware/agent/pglog"
	"github.com/reqlock/reqlock/middleware/agent/redislog"
	"github.com/reqlock/reqlock/middleware/once"
	"github.com/reqlock/reqlock/middleware/redsynclock"
)

func main() {
	ctx, stop := signal.NotifyContext(context.Background(), syscall.SIGTERM)
	defer stop()
	context.AfterFunc(ctx, func() { log.Print("shutting down") })

	rdb := redis.NewClient(&redis.Options{Addr: os.Getenv("REDIS_ADDR")})
	locks := must(redsynclock.New(rdb))
	defer locks.Close()
	b := bot{posts: must(once.New(locks, "posts", 24*time.Hour))}
	chats := must(agent.New(locks, agent.Config{Name: "bot", Log: must(openLog(ctx, rdb)), Model: b, OnRest: b.onRest}))

	http.HandleFunc("POST /chats/{chat}/{user}/{message}", func(w http.ResponseWriter, r *http.Request) {
		ref := agent.Ref{User: r.PathValue("user"), ID: r.PathValue("chat")}
		if err := chats.Send(r.Context(), ref, agent.Message{ID: r.PathValue("message"), Text: "hello"}); err != nil {
			http.Error(w, err.Error(), http.StatusServiceUnavailable)
		}
	})
	go http.Serve(must(net.Listen("tcp", os.Getenv("ADDR"))), nil)
	log.Print("serving on ", os.Getenv("ADDR"))

	if err := chats.Run(ctx); err != nil {
		log.Fatal(err)
	}
}

func openLog(ctx context.Context, rdb *redis.Client) (*agent.Log, error) {
	url := os.Getenv("DATABASE_URL")
	if url == "" {
		return redislog.New(rdb)
	}

	pool := must(pgxpool.New(ctx, url))
	if err := pglog.Migrate(ctx, pool); err != nil {
		return nil, err
	}
	return pglog.New(pool)
}

type bot struct{ posts *once.Runner }

// Ask answers with the ID of the latest message.
func (bot) Ask(ctx context.Context, p *agent.Prompt) (*agent.Answer, error) {
	id := p.Turns[len(p.Turns)-1].(*agent.Message).ID
	return &agent.Answer{Text: id}, callMock(ctx, "model", p.Ref, id)
}

func (b bot) onRest(ctx context.Context, rest agent.Rest) error {
	text := rest.NewTurns[len(rest.NewTurns)-1].(*agent.Answer).Text
	if err := callMock(ctx, "before-post", rest.Ref, text); err != nil {
		return err
	}

	_, _, err := once.Do(ctx, b.posts, rest.IdempotencyKey, func(ctx context.Context) (bool, error) {
		return true, callMock(ctx, "post", rest.Ref, text)
	})
	if err != nil && !errors.Is(err, once.ErrOutcomeUnknown) {
		return err
	}
	return callMock(ctx, "after-post", rest.Ref, text)
}

func callMock(ctx context.Context, stage string, ref agent.Ref, text string) error {
	url := fmt.Sprintf("%s/%s/%s/%s/-", os.Getenv("TOOLS_URL"), stage, ref.User, text)
	r := must(http.NewRequestWithContext(ctx, http.MethodPost, url, nil))
	resp, err := http.DefaultClient.Do(r)
	if err != nil {
		return err
	}
	return resp.Body.Close()
}

func must[T any](v T, err error) T {
	if err != nil {
		log.Fatal(err)
	}
	return v
}
