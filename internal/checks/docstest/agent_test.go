package docstest_test

import (
	"cmp"
	"context"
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
	"github.com/reqlock/reqlock/keyfuncs"
	"github.com/reqlock/reqlock/middleware/agent"
	"github.com/reqlock/reqlock/middleware/agent/llm"
	"github.com/reqlock/reqlock/middleware/agent/pglog"
	"github.com/reqlock/reqlock/middleware/memlock"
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

func TestAgentOfThePackageComment(t *testing.T) {
	t.Parallel()
	s := agentService{
		locks: memlock.New(), pool: pgtest.Pool(t, pgtest.Database(t)), model: callingModel{},
		user: keyfuncs.Const("ann"), authenticate: func(next http.Handler) http.Handler { return next },
	}
	require.NoError(t, pglog.Migrate(t.Context(), s.pool))
	sendMail := func(context.Context, agent.CallInfo, agentMail) (string, error) { return "The mail is sent.", nil }

	muxes := make(chan *http.ServeMux)
	var running sync.WaitGroup
	running.Go(func() {
		assert.NoError(t, s.overview(t.Context(), http.NewServeMux(), func(mux *http.ServeMux) { muxes <- mux }, sendMail))
	})
	t.Cleanup(running.Wait)
	server := httptest.NewServer(<-muxes)
	defer server.Close()

	assert.Contains(t, approveThroughRoutes(t, server.URL), `"text":"The mail is sent."`)
}

// responsesMock returns the URL of a Responses API that calls send_mail, and then confirms. Each answer costs tokens.
func responsesMock(t *testing.T, tokens int) string {
	provider := httptest.NewServer(http.HandlerFunc(func(w http.ResponseWriter, r *http.Request) {
		prompt, _ := io.ReadAll(r.Body)
		item := `{"type":"function_call","call_id":"c1","name":"send_mail","arguments":"{\"to\":\"bob@example.com\",\"text\":\"late\"}"}`
		if strings.Contains(string(prompt), "function_call_output") {
			item = `{"type":"message","role":"assistant","content":[{"type":"output_text","text":"Bob knows."}]}`
		}
		w.Header().Set("Content-Type", "text/event-stream")
		const event = `{"type":"response.completed","response":{"status":"completed","output":[%s],"usage":{"input_tokens":%d,"output_tokens":1}}}`
		fmt.Fprintf(w, "data: "+event+"\n\n", item, tokens)
	}))
	t.Cleanup(provider.Close)
	return provider.URL + "/v1"
}

// sendAndWait uses the text as the message's ID too.
func sendAndWait(t *testing.T, a *agent.Agent, ref agent.Ref, text string) *agent.Chat {
	require.NoError(t, a.Send(t.Context(), ref, agent.Message{ID: text, Text: text}))
	chat, err := a.Wait(t.Context(), ref)
	require.NoError(t, err)
	return chat
}

func lastTurn(chat *agent.Chat) agent.Turn { return chat.Turns[len(chat.Turns)-1] }

func TestAgentBudgetStopsOnlyItsUser(t *testing.T) {
	t.Setenv("AGENT_NAME", "support-dev")
	locks := memlock.New()
	config := llm.Config{Model: "gpt-6-luna", URL: responsesMock(t, 2_000_000)}
	addAgentBudget(&config, locks, keyfuncs.Const("ann"))
	model, err := llm.Responses(config)
	require.NoError(t, err)
	mail := agent.NewTool("send_mail", "", func(context.Context, agent.CallInfo, map[string]any) (string, error) { return "", nil })
	support, err := agent.New(locks, agent.Config{Name: "support", Model: model, Tools: []agent.Tool{mail}})
	require.NoError(t, err)
	runAgent(t, support)

	assert.Equal(t, agent.AwaitingApproval, sendAndWait(t, support, agent.Ref{User: "ann", ID: "1"}, "hello").Status)
	refused := lastTurn(sendAndWait(t, support, agent.Ref{User: "ann", ID: "2"}, "hello"))
	require.IsType(t, &agent.Failure{}, refused)
	assert.Equal(t, "budget", refused.(*agent.Failure).Code)
	assert.Equal(t, agent.AwaitingApproval, sendAndWait(t, support, agent.Ref{User: "bob", ID: "1"}, "hello").Status)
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

	tools := []agent.Tool{refundTool(pool).WithStaffApproval()}
	support, err := agent.New(memlock.New(), agent.Config{Name: "shop", Model: callingModel{`{"id":"42"}`}, Tools: tools})
	require.NoError(t, err)
	runAgent(t, support)

	const nothing = "The order is unknown, or already refunded."
	for i, c := range []struct{ user, answer string }{{"bob", nothing}, {"ann", "The order is refunded."}, {"ann", nothing}} {
		ref := agent.Ref{User: c.user, ID: "1"}
		sendAndWait(t, support, ref, fmt.Sprint("refund", i))

		rows := staffList(t, support)
		require.Len(t, rows, 1)
		require.NoError(t, rows[0].approve())
		chat, err := support.Wait(t.Context(), ref)
		require.NoError(t, err)
		assert.Equal(t, c.answer, lastTurn(chat).(*agent.Answer).Text)
	}
	assert.Equal(t, 500, creditedCents(t, pool))
}

func creditedCents(t *testing.T, pool *pgxpool.Pool) (cents int) {
	require.NoError(t, pool.QueryRow(t.Context(), "SELECT sum(cents) FROM credits").Scan(&cents))
	return cents
}

// A staffRow is a call on the staff's page, with its button.
type staffRow struct {
	user    string
	queued  []*agent.Message
	approve func() error
}

func staffList(t *testing.T, support *agent.Agent) (rows []staffRow) {
	require.NoError(t, listStaffCalls(t.Context(), support, func(ref agent.Ref, call *agent.Call, queued []*agent.Message, lastShown string) {
		approve := func() error { return approveAsStaff(t.Context(), support, ref, call.ID, "clerk", lastShown) }
		rows = append(rows, staffRow{ref.User, queued, approve})
	}))
	return rows
}

func startStaffAgent(t *testing.T) *agent.Agent {
	tool := agent.NewTool("refund", "", func(context.Context, agent.CallInfo, agentMail) (string, error) { return "", nil })
	support, err := agent.New(memlock.New(), agent.Config{Name: "shop", Model: callingModel{}, Tools: []agent.Tool{tool.WithStaffApproval()}})
	require.NoError(t, err)
	runAgent(t, support)
	return support
}

func TestStaffMustSeeAnObjection(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		support := startStaffAgent(t)
		ref := agent.Ref{User: "ann", ID: "1"}
		sendAndWait(t, support, ref, "refund")
		outdated := staffList(t, support)[0]

		sendAndWait(t, support, ref, "wait")
		require.ErrorContains(t, outdated.approve(), "newer_message")

		reloaded := staffList(t, support)[0]
		assert.Equal(t, "wait", reloaded.queued[0].Text)
		assert.NoError(t, reloaded.approve())
	})
}

func TestStaffListDropsEndedCalls(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		support := startStaffAgent(t)
		chatOf := func(user string) agent.Ref { return agent.Ref{User: user, ID: "1"} }
		for _, user := range []string{"stops", "deletes", "waits"} {
			sendAndWait(t, support, chatOf(user), "refund")
		}
		refused := sendAndWait(t, support, chatOf("refuses"), "refund").Awaiting
		require.Len(t, staffList(t, support), 4)

		require.NoError(t, support.Stop(t.Context(), chatOf("stops"), agent.Stop{ID: "s"}))
		require.NoError(t, support.Delete(t.Context(), chatOf("deletes")))
		require.NoError(t, support.Decide(t.Context(), chatOf("refuses"), agent.Decision{CallID: refused.ID}))

		rows := staffList(t, support)
		require.Len(t, rows, 1)
		assert.Equal(t, "waits", rows[0].user)
	})
}

func TestStaffListSkipsAChatThatIsDeletedMeanwhile(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		support := startStaffAgent(t)
		chatOf := func(user string) agent.Ref { return agent.Ref{User: user, ID: "1"} }
		for _, user := range []string{"first", "second", "third"} {
			sendAndWait(t, support, chatOf(user), "refund")
		}

		var users []string
		err := listStaffCalls(t.Context(), support, func(ref agent.Ref, _ *agent.Call, _ []*agent.Message, _ string) {
			users = append(users, ref.User)
			require.NoError(t, support.Delete(t.Context(), chatOf("second")))
		})
		require.NoError(t, err)
		assert.Equal(t, []string{"first", "third"}, users)
	})
}

func TestAgentNoticeAndHandover(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		support, err := agent.New(memlock.New(), agent.Config{Name: "shop", Model: callingModel{}})
		require.NoError(t, err)
		runAgent(t, support)
		ref := agent.Ref{User: "ann", ID: "1"}

		require.NoError(t, announceParcel(t.Context(), support, ref))
		require.NoError(t, announceParcel(t.Context(), support, ref))
		assert.Len(t, sendAndWait(t, support, ref, "hello").Turns, 3)

		for _, ticket := range []string{"1", "2"} {
			require.NoError(t, holdChat(t.Context(), support, ref, ticket))
			assert.IsType(t, &agent.Message{}, lastTurn(sendAndWait(t, support, ref, "held"+ticket)))

			require.NoError(t, releaseChat(t.Context(), support, ref, ticket))
			assert.IsType(t, &agent.Answer{}, lastTurn(sendAndWait(t, support, ref, "released"+ticket)))
		}
	})
}

func TestAgentRetentionAndErasure(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		config := agent.Config{Name: "shop", Model: callingModel{}}
		setRetention(&config)
		support, err := agent.New(memlock.New(), config)
		require.NoError(t, err)
		chatsOf := func(user string) (n int) {
			for _, err := range support.List(t.Context(), user) {
				require.NoError(t, err)
				n++
			}
			return n
		}
		require.NoError(t, announceParcel(t.Context(), support, agent.Ref{User: "idle", ID: "1"}))
		require.NoError(t, announceParcel(t.Context(), support, agent.Ref{User: "erased", ID: "1"}))
		require.NoError(t, holdChat(t.Context(), support, agent.Ref{User: "held", ID: "1"}, "1"))

		require.NoError(t, closeAccount(t.Context(), support, "erased"))
		assert.Zero(t, chatsOf("erased"))
		assert.Equal(t, 1, chatsOf("idle"))

		time.Sleep(91 * 24 * time.Hour) // before Run, whose polls would take too long
		runAgent(t, support)
		time.Sleep(time.Hour)
		assert.Zero(t, chatsOf("idle"))
		assert.Equal(t, 1, chatsOf("held"))
	})
}
