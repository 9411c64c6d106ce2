package queues_test

import (
	"context"
	"errors"
	"fmt"
	"log"
	"net"
	"net/http"
	"os"
	"sync"
	"syscall"
	"testing"
	"time"

	"github.com/hibiken/asynq"
	"github.com/jackc/pgx/v5"
	"github.com/jackc/pgx/v5/pgxpool"
	"github.com/redis/go-redis/v9"

	"github.com/reqlock/reqlock/examples/outbox/billing"
	"github.com/reqlock/reqlock/internal/testkit"
	"github.com/reqlock/reqlock/middleware/once"
	"github.com/reqlock/reqlock/middleware/redsynclock"
)

// These variables make the test binary a pod.
const (
	listenEnv   = "REQLOCK_TEST_POD_ADDR"
	databaseEnv = "REQLOCK_TEST_POD_DATABASE"
	locksEnv    = "REQLOCK_TEST_POD_LOCKS"
	queueEnv    = "REQLOCK_TEST_POD_QUEUE"
	mailEnv     = "REQLOCK_TEST_POD_MAIL"
)

func TestMain(m *testing.M) {
	if os.Getenv(listenEnv) == "" {
		os.Exit(m.Run())
	}
	if err := runPod(); err != nil {
		log.Fatal(err)
	}
}

// runPod runs a webhook, a Relay and a consumer until SIGTERM. After a commit for the path /crash,
// the pod kills itself.
func runPod() error {
	config, err := pgxpool.ParseConfig(os.Getenv(databaseEnv))
	if err != nil {
		return err
	}
	config.ConnConfig.Tracer = commitKiller{}
	db, err := pgxpool.NewWithConfig(context.Background(), config)
	if err != nil {
		return err
	}
	defer db.Close()

	rdb := redis.NewClient(&redis.Options{Addr: os.Getenv(locksEnv)})
	locks, err := redsynclock.New(rdb)
	if err != nil {
		return err
	}
	runner, err := once.New(locks, "invoices", 7*24*time.Hour)
	if err != nil {
		return err
	}

	webhook, err := billing.NewWebhook(locks, db, func(*http.Request, []byte) error { return nil })
	if err != nil {
		return err
	}
	mux := http.NewServeMux()
	mux.Handle("POST /", webhook)
	mux.HandleFunc("POST /crash", func(w http.ResponseWriter, r *http.Request) {
		webhook.ServeHTTP(w, r.WithContext(context.WithValue(r.Context(), commitKiller{}, true)))
	})
	srv := &http.Server{Addr: os.Getenv(listenEnv), Handler: mux}
	srv.BaseContext = func(net.Listener) context.Context {
		fmt.Println("listening")
		return context.Background()
	}

	var background sync.WaitGroup
	queue := asynq.RedisClientOpt{Addr: os.Getenv(queueEnv)}
	if err := startConsumer(asynq.NewServer(queue, consumerConfig()), runner, srv, &background, sendMail); err != nil {
		return err
	}

	client := asynq.NewClient(queue)
	defer client.Close()
	relay := billing.Relay{DB: db, Enqueue: enqueueWith(client)}
	ctx, stopRelay := context.WithCancel(context.Background())
	srv.RegisterOnShutdown(stopRelay)
	background.Go(func() { relay.Run(ctx) })

	return serveUntilSignal(srv, &background, locks, rdb)
}

// consumerConfig shortens asynq's pauses of at least 15 s, except in the soak tier.
func consumerConfig() asynq.Config {
	config := asynq.Config{Concurrency: 4}
	if !testkit.Soak {
		config.RetryDelayFunc = func(int, error, *asynq.Task) time.Duration { return 2 * time.Second }
		config.DelayedTaskCheckInterval = time.Second
	}
	return config
}

func sendMail(ctx context.Context, invoiceID string) (int, error) {
	ctx, cancel := context.WithTimeout(ctx, 2*time.Minute)
	defer cancel()
	url := fmt.Sprintf("%s/%s?pid=%d", os.Getenv(mailEnv), invoiceID, os.Getpid())
	r, err := http.NewRequestWithContext(ctx, http.MethodPost, url, nil)
	if err != nil {
		return 0, err
	}

	response, err := http.DefaultClient.Do(r)
	if err != nil {
		once.MarkUnknown(ctx)
		return 0, err
	}
	defer response.Body.Close()
	if response.StatusCode != http.StatusOK {
		return 0, errors.New(response.Status)
	}
	return 0, nil
}

// A commitKiller kills the process after a commit whose context has a value for commitKiller{}.
type commitKiller struct{}

func (commitKiller) TraceQueryStart(ctx context.Context, _ *pgx.Conn, _ pgx.TraceQueryStartData) context.Context {
	return ctx
}

func (commitKiller) TraceQueryEnd(ctx context.Context, _ *pgx.Conn, query pgx.TraceQueryEndData) {
	if query.CommandTag.String() == "COMMIT" && ctx.Value(commitKiller{}) != nil {
		_ = syscall.Kill(os.Getpid(), syscall.SIGKILL)
		select {} // so that nothing follows the commit
	}
}
