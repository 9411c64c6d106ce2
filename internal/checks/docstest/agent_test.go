package docstest_test

import (
	"cmp"
	"context"
	"errors"
	"fmt"
	"io"
	"net/http"
	"net/http/httptest"
	"strings"
	"sync"
	"testing"
	"testing/synctest"
	"time"

	"github.com/gin-gonic/gin"
	"github.com/jackc/pgx/v5/pgxpool"
	"github.com/stretchr/testify/assert"
	"github.com/stretchr/testify/require"

	"github.com/reqlock/reqlock/ginlock"
	"github.com/reqlock/reqlock/internal/testkit/pgtest"
	"github.com/reqlock/reqlock/internal/testkit/redistest"
	"github.com/reqlock/reqlock/keyfuncs"
	"github.com/reqlock/reqlock/middleware/agent"
	"github.com/reqlock/reqlock/middleware/memlock"
	"github.com/reqlock/reqlock/middleware/once"
)

// A callingModel calls the last tool for each message, and then says the result.
type callingModel struct{ arguments string }

func (m callingModel) Ask(_ context.Context, p *agent.Prompt) (*agent.Answer, error) {
	switch last := p.Turns[len(p.Turns)-1].(type) {
	case *agent.Answer:
		return &agent.Answer{Text: last.Calls[0].Result}, nil
	case *agent.Message:
		if len(p.Tools) == 0 {
			return &agent.Answer{Text: "re " + last.Text}, nil
		}
	}
	return &agent.Answer{Calls: []agent.Call{{Name: p.Tools[len(p.Tools)-1].Name, Arguments: cmp.Or(m.arguments, `{"to":"bob"}`)}}}, nil
}

func runAgent(t *testing.T, a *agent.Agent) {
	var running sync.WaitGroup
	running.Go(func() { assert.NoError(t, a.Run(t.Context())) })
	t.Cleanup(running.Wait)
}

// approveThroughRoutes sends a message and an approval, and returns the chat's JSON.
func approveThroughRoutes(t *testing.T, url string) string {
	do := func(method, path, body string) string {
		r, err := http.NewRequest(method, url+"/chats/1"+path, strings.NewReader(body))
		require.NoError(t, err)
		resp, err := http.DefaultClient.Do(r)
		require.NoError(t, err)
		defer resp.Body.Close()
		text, _ := io.ReadAll(resp.Body)
		return string(text)
	}
	finish := func() string {
		for strings.Contains(do(http.MethodGet, "", ""), `"status":"working"`) {
			do(http.MethodPost, "/run", "")
		}
		return do(http.MethodGet, "", "")
	}

	require.Empty(t, do(http.MethodPost, "/inputs", `{"kind":"message","id":"m1","text":"Write to Bob."}`))
	_, call, found := strings.Cut(finish(), `"calls":[{"id":"`)
	require.True(t, found)
	require.Empty(t, do(http.MethodPost, "/inputs", `{"kind":"approve","id":"`+call[:32]+`"}`))
	return finish()
}

func TestWholeAgent(t *testing.T) {
	t.Parallel()
	s := agentService{
		locks: memlock.New(), pool: pgtest.Pool(t, pgtest.Database(t)), model: callingModel{`{"to":"bob","text":"hi"}`},
		user: keyfuncs.Const("ann"), authenticate: func(next http.Handler) http.Handler { return next },
	}
	ctx, terminate := context.WithCancel(t.Context())
	addr := redistest.FreeAddr(t)
	mails := make(chan string, 2)
	exited := make(chan error)
	go func() {
		exited <- s.serve(ctx, addr, func(_ context.Context, from, to, text string) error {
			mails <- from + to + text
			return nil
		})
	}()
	require.Eventually(t, func() bool {
		resp, err := http.Get("http://" + addr + "/chats")
		return err == nil && resp.Body.Close() == nil
	}, time.Minute, 10*time.Millisecond)

	assert.Contains(t, approveThroughRoutes(t, "http://"+addr), `"text":"The mail is sent."`)
	terminate()
	require.NoError(t, <-exited)
	assert.Equal(t, "annbobhi", <-mails)
	assert.Empty(t, mails)

	// The sample of the package's comment finds the same chat.
	ctx, terminate = context.WithCancel(t.Context())
	list := httptest.NewRecorder()
	serve := func(mux *http.ServeMux) {
		mux.ServeHTTP(list, httptest.NewRequest(http.MethodGet, "/chats", nil))
		terminate()
	}
	require.NoError(t, s.overview(ctx, http.NewServeMux(), serve, func(context.Context, agent.CallInfo, agentMail) (string, error) { return "", nil }))
	assert.Contains(t, list.Body.String(), `"title":"Write to Bob."`)
}

func TestAgentOnGin(t *testing.T) {
	t.Parallel()
	mail := agent.NewTool("send_mail", "", func(_ context.Context, call agent.CallInfo, _ agentMail) (string, error) {
		return "from " + call.Ref.User, nil
	})
	support, err := agent.New(memlock.New(), agent.Config{Name: "support", Model: callingModel{}, Tools: []agent.Tool{mail}})
	require.NoError(t, err)
	runAgent(t, support)

	router := gin.New()
	addAgentRoutes(router, support.Handler(ginlock.Value("userID")), func(c *gin.Context) { c.Set("userID", "ann") })
	server := httptest.NewServer(router)
	defer server.Close()
	assert.Contains(t, approveThroughRoutes(t, server.URL), `"text":"from ann"`)
}

// The trigger fails the first credit, as an outage would.
const agentShopSchema = `
	CREATE TABLE orders (id text PRIMARY KEY, owner text, cents int, refund_key text);
	CREATE TABLE credits (owner text, cents int);
	CREATE TABLE approvals (call text PRIMARY KEY, owner text, chat text);
	INSERT INTO orders VALUES ('42', 'ann', 500, NULL);
	CREATE SEQUENCE attempts;
	CREATE FUNCTION fail_once() RETURNS trigger LANGUAGE plpgsql AS $$
		BEGIN IF nextval('attempts') = 1 THEN RAISE 'outage'; END IF; RETURN NEW; END $$;
	CREATE TRIGGER fail_once BEFORE INSERT ON credits FOR EACH ROW EXECUTE FUNCTION fail_once()`

func TestStaffApprovesARefundThatHappensOnce(t *testing.T) {
	t.Parallel()
	pool := pgtest.Pool(t, pgtest.Database(t))
	_, err := pool.Exec(t.Context(), agentShopSchema)
	require.NoError(t, err)

	rests := make(chan agent.Rest)
	onRest := func(ctx context.Context, rest agent.Rest) error {
		err := errors.Join(staffInbox(pool)(ctx, rest), staffInbox(pool)(ctx, rest)) // as after a crash
		rests <- rest
		return err
	}
	tools := []agent.Tool{refundTool(pool).WithStaffApproval()}
	support, err := agent.New(memlock.New(), agent.Config{Name: "shop", Model: callingModel{`{"id":"42"}`}, Tools: tools, OnRest: onRest})
	require.NoError(t, err)
	runAgent(t, support)

	const nothing = "The order is unknown, or already refunded."
	for i, c := range []struct{ user, answer string }{{"bob", nothing}, {"ann", "The order is refunded."}, {"ann", nothing}} {
		require.NoError(t, support.Send(t.Context(), agent.Ref{User: c.user, ID: "1"}, agent.Message{ID: fmt.Sprint(i), Text: "Refund 42."}))
		<-rests

		var call, owner, chat string
		require.NoError(t, pool.QueryRow(t.Context(), "DELETE FROM approvals RETURNING *").Scan(&call, &owner, &chat))
		require.NoError(t, approveAsStaff(t.Context(), support, owner, chat, call, "clerk"))
		assert.Equal(t, c.answer, (<-rests).NewTurns[0].(*agent.Answer).Text)
	}
	assert.Equal(t, 500, creditedCents(t, pool))
}

func creditedCents(t *testing.T, pool *pgxpool.Pool) (cents int) {
	require.NoError(t, pool.QueryRow(t.Context(), "SELECT sum(cents) FROM credits").Scan(&cents))
	return cents
}

func TestBotRepeatsOnlyARefusedPost(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		locks := memlock.New()
		posts, err := once.New(locks, "posts", 24*time.Hour)
		require.NoError(t, err)

		attempts := make(chan string, 100)
		replies := []error{errRefused, context.DeadlineExceeded, nil}
		post := func(_ context.Context, thread, text string) error {
			attempts <- thread + ": " + text
			return replies[len(attempts)-1]
		}
		bot, err := agent.New(locks, agent.Config{Name: "bot", Model: callingModel{}, OnRest: botPoster(posts, post)})
		require.NoError(t, err)
		runAgent(t, bot)

		for _, text := range []string{"a", "b"} {
			require.NoError(t, bot.Send(t.Context(), agent.Ref{User: "ann", ID: "1736500000.0002"}, agent.Message{ID: text, Text: text}))
			synctest.Wait()
		}
		time.Sleep(time.Hour)
		require.Len(t, attempts, 3)
		assert.Equal(t, []string{"1736500000.0002: re a", "1736500000.0002: re a", "1736500000.0002: re b"}, []string{<-attempts, <-attempts, <-attempts})
	})
}

func TestBotAsksForAnApproval(t *testing.T) {
	posts, err := once.New(memlock.New(), "posts", 24*time.Hour)
	require.NoError(t, err)
	var posted []string
	onRest := botPoster(posts, func(_ context.Context, _, text string) error {
		posted = append(posted, text)
		return nil
	})

	for _, call := range []agent.Call{{Name: "send_mail", Arguments: "{}"}, {Name: "refund", Staff: true}} {
		require.NoError(t, onRest(t.Context(), agent.Rest{Chat: &agent.Chat{Awaiting: &call}, IdempotencyKey: call.Name}))
	}
	assert.Equal(t, []string{"May I run send_mail with {}?"}, posted)
}
