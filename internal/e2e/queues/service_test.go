package queues_test

import (
	"context"
	"errors"
	"fmt"
	"maps"
	"net/http"
	"net/http/httptest"
	"os"
	"os/exec"
	"strconv"
	"sync"
	"testing"
	"time"

	"github.com/hibiken/asynq"
	"github.com/jackc/pgx/v5/pgxpool"
	"github.com/redis/go-redis/v9"
	"github.com/stretchr/testify/assert"
	"github.com/stretchr/testify/require"

	"github.com/reqlock/reqlock/examples/outbox/billing"
	"github.com/reqlock/reqlock/internal/testkit"
	"github.com/reqlock/reqlock/internal/testkit/pgtest"
	"github.com/reqlock/reqlock/internal/testkit/proctest"
	"github.com/reqlock/reqlock/internal/testkit/redistest"
	"github.com/reqlock/reqlock/internal/testkit/sitetest"
)

// patience limits each wait. In the soak tier, asynq needs minutes to deliver a dead pod's task again.
var patience = testkit.Size(90*time.Second, 6*time.Minute)

// A service is two pods with their stores and their mail provider. Each invoice is worth one cent.
type service struct {
	t         *testing.T
	db        *pgxpool.Pool
	queue     *redistest.Server
	inspector *asynq.Inspector
	mail      *mailProvider
	pods      []*pod
}

type pod struct {
	*proctest.Process
	url string
}

func startRedis(t *testing.T) *redistest.Server { return redistest.Start(t, "appendonly yes") }

func startService(t *testing.T, locks, queue *redistest.Server) *service {
	database := pgtest.Database(t)
	pgtest.Exec(t, database, billing.Schema+"INSERT INTO accounts (id) VALUES ('ann')")
	s := &service{
		t:         t,
		db:        pgtest.Pool(t, database),
		queue:     queue,
		inspector: asynq.NewInspectorFromRedisClient(queue.Client()),
		mail:      startMailProvider(t),
	}

	binary, err := os.Executable()
	require.NoError(t, err)
	for range 2 {
		addr := redistest.FreeAddr(t)
		cmd := exec.Command(binary)
		cmd.Env = append(os.Environ(), listenEnv+"="+addr, databaseEnv+"="+database,
			locksEnv+"="+locks.Addr(), queueEnv+"="+queue.Addr(), mailEnv+"="+s.mail.url)
		s.pods = append(s.pods, &pod{proctest.Start(t, cmd), "http://" + addr})
	}
	for _, p := range s.pods {
		p.WaitFor("listening")
	}
	return s
}

func (p *pod) start() {
	p.Restart()
	p.WaitFor("listening")
}

func invoiceID(n int) string { return fmt.Sprint("inv_", n) }

// post makes one attempt to deliver an event that reports the payment of an invoice.
func (s *service) post(url, eventID string, invoice int) error {
	const event = `{"type": "invoice.paid", "data": {"id": "pay_%d", "invoice": %q, "account": "ann", "cents": 1}}`
	body := sitetest.Body(fmt.Sprintf(event, invoice, invoiceID(invoice)))
	answer := sitetest.Post(http.DefaultClient, url, sitetest.Context(s.t.Context()), sitetest.Set("Webhook-Id", eventID), body)
	if answer.Err != nil {
		return answer.Err
	}
	if answer.StatusCode != http.StatusNoContent {
		return errors.New(answer.Status)
	}
	return nil
}

// deliver repeats an event on alternating pods until it gets a 2xx, as a provider does.
func (s *service) deliver(eventID string, invoice, firstPod int) {
	ctx, cancel := context.WithTimeout(s.t.Context(), patience)
	defer cancel()
	for i := firstPod; ; i++ {
		err := s.post(s.pods[i%len(s.pods)].url, eventID, invoice)
		if err == nil {
			return
		}

		select {
		case <-time.After(250 * time.Millisecond):
		case <-ctx.Done():
			s.t.Errorf("event %s: %v", eventID, err)
			return
		}
	}
}

// pay reports each invoice in two events, and delivers each event to both pods concurrently.
func (s *service) pay(invoices ...int) {
	var senders sync.WaitGroup
	for _, invoice := range invoices {
		for _, kind := range []string{"paid", "succeeded"} {
			for firstPod := range s.pods {
				senders.Go(func() { s.deliver(fmt.Sprint(kind, invoice), invoice, firstPod) })
			}
		}
	}
	senders.Wait()
}

// enqueue queues a message without the outbox.
func (s *service) enqueue(payload string) {
	enqueue := enqueueWith(asynq.NewClientFromRedisClient(s.queue.Client()))
	require.NoError(s.t, enqueue(s.t.Context(), billing.Message{Topic: "invoice:send", Payload: []byte(payload)}))
}

func (s *service) number(query string) (n int) {
	assert.NoError(s.t, s.db.QueryRow(s.t.Context(), query).Scan(&n))
	return n
}

func (s *service) credits() int { return s.number("SELECT cents FROM accounts") }

func (s *service) outboxRows() int { return s.number("SELECT count(*) FROM outbox") }

// awaitIdle waits until the outbox is empty, and the queue has only dead letters.
func (s *service) awaitIdle() {
	s.t.Helper()
	require.EventuallyWithT(s.t, func(c *assert.CollectT) {
		require.Zero(c, s.outboxRows(), "rows in the outbox")
		info, err := s.inspector.GetQueueInfo("default")
		require.NoError(c, err)
		require.Equal(c, info.Archived, info.Size, "%+v", info)
	}, patience, 100*time.Millisecond)
}

func (s *service) deadLetters() []*asynq.TaskInfo {
	tasks, err := s.inspector.ListArchivedTasks("default")
	require.NoError(s.t, err)
	return tasks
}

// startAndRecover starts a stopped pod, which delivers all active tasks again. asynq needs one to
// two minutes to notice an abandoned task, and only the soak tier waits for that.
func (s *service) startAndRecover(p *pod) {
	if !testkit.Soak {
		const leases = "asynq:{default}:lease"
		rdb := s.queue.Client()
		tasks, err := rdb.ZRange(s.t.Context(), leases, 0, -1).Result()
		require.NoError(s.t, err)
		for _, task := range tasks {
			require.NoError(s.t, rdb.ZAddXX(s.t.Context(), leases, redis.Z{Member: task}).Err())
		}
	}
	p.start()
}

// awaitSend waits until the provider holds the mail of an invoice, and returns the pod that sends it.
func (s *service) awaitSend(invoice int) *pod {
	s.t.Helper()
	pid := func() int { return s.mail.sender(invoiceID(invoice)) }
	require.Eventually(s.t, func() bool { return pid() != 0 }, patience, 10*time.Millisecond)
	if s.pods[0].Pid() == pid() {
		return s.pods[0]
	}
	return s.pods[1]
}

// assertOneMailEach asserts that the invoices 1 to n have one mail each, and that there is no other mail.
func (s *service) assertOneMailEach(n int) {
	s.t.Helper()
	want := map[string]int{}
	for invoice := 1; invoice <= n; invoice++ {
		want[invoiceID(invoice)] = 1
	}
	assert.Equal(s.t, want, s.mail.counts())
}

// A mailProvider counts a mail when its request arrives, even if the sender leaves before the response.
type mailProvider struct {
	url string

	mu       sync.Mutex
	mails    map[string]int // the number of mails, by invoice
	senders  map[string]int // the process that sent the latest mail, by invoice
	failures int            // the number of coming requests that fail without a mail
	released chan struct{}  // closed unless the responses are held
}

func startMailProvider(t *testing.T) *mailProvider {
	p := &mailProvider{mails: map[string]int{}, senders: map[string]int{}, released: make(chan struct{})}
	close(p.released)
	server := httptest.NewServer(p)
	t.Cleanup(server.Close)
	p.url = server.URL
	return p
}

func (p *mailProvider) ServeHTTP(w http.ResponseWriter, r *http.Request) {
	released, ok := p.accept(r)
	if !ok {
		w.WriteHeader(http.StatusServiceUnavailable)
		return
	}

	select {
	case <-released:
	case <-r.Context().Done():
	}
}

func (p *mailProvider) accept(r *http.Request) (released <-chan struct{}, ok bool) {
	p.mu.Lock()
	defer p.mu.Unlock()
	if p.failures > 0 {
		p.failures--
		return nil, false
	}

	invoice := r.URL.Path[1:]
	p.mails[invoice]++
	p.senders[invoice], _ = strconv.Atoi(r.FormValue("pid"))
	return p.released, true
}

// hold delays the responses to later mails until release is called.
func (p *mailProvider) hold() (release func()) {
	p.mu.Lock()
	defer p.mu.Unlock()
	released := make(chan struct{})
	p.released = released
	return func() { close(released) }
}

func (p *mailProvider) fail(requests int) {
	p.mu.Lock()
	defer p.mu.Unlock()
	p.failures = requests
}

func (p *mailProvider) sender(invoice string) int {
	p.mu.Lock()
	defer p.mu.Unlock()
	return p.senders[invoice]
}

func (p *mailProvider) counts() map[string]int {
	p.mu.Lock()
	defer p.mu.Unlock()
	return maps.Clone(p.mails)
}
