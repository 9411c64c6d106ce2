package chatserver

import (
	"encoding/json"
	"fmt"
	"io"
	"net/http"
	"os"
	"os/exec"
	"path/filepath"
	"sync"
	"testing"
	"time"

	"github.com/stretchr/testify/assert"
	"github.com/stretchr/testify/require"

	"github.com/reqlock/reqlock/httplock"
	"github.com/reqlock/reqlock/internal/testkit"
	"github.com/reqlock/reqlock/internal/testkit/redistest"
	"github.com/reqlock/reqlock/internal/testkit/sitetest"
	"github.com/reqlock/reqlock/keyfuncs"
	"github.com/reqlock/reqlock/middleware/preset"
)

// A simulation is the configuration of faults.js.
type simulation struct {
	ClientFile string   `json:"clientFile"`
	Pods       []string `json:"pods"`
	Users      int      `json:"users"`
	FaultKinds []any    `json:"faultKinds"` // a status, "cut", "end" or "silence"
	HangAfter  int      `json:"hangAfter"`  // milliseconds after which an action counts as endless
}

var allFaults = []any{502, 504, "cut", "end", "silence"}

func TestBrowserClientBehindAFaultyProxy(t *testing.T) {
	parallel(t)
	client, err := filepath.Abs("browser/reqlock.js")
	require.NoError(t, err)
	assert.Empty(t, simulate(t, simulation{ClientFile: client, Users: testkit.Size(48, 2000), FaultKinds: allFaults, HangAfter: 60_000}))
}

func TestReleasedBrowserClient(t *testing.T) {
	source, err := exec.Command(testkit.Program(t, "git", "apt-get install git"), "show", "80a180a:browser/reqlock.js").Output()
	if err != nil {
		testkit.Missing(t, "the released commit 80a180a is not in this clone: use a full git clone, or run git fetch --unshallow")
	}
	client := filepath.Join(t.TempDir(), "released.mjs")
	require.NoError(t, os.WriteFile(client, source, 0o600))
	t.Run("works with current pods", func(t *testing.T) {
		parallel(t)
		assert.Empty(t, simulate(t, simulation{ClientFile: client, Users: 12, FaultKinds: []any{"cut"}, HangAfter: 60_000}))
	})
	t.Run("has faults that the simulation finds", func(t *testing.T) {
		parallel(t)
		problems := simulate(t, simulation{ClientFile: client, Users: 48, FaultKinds: allFaults, HangAfter: 5000})
		assert.Regexp(t, `a payment has not run once: .*"kind":50[24],"at":"header"`, problems)
		assert.Regexp(t, `a wrong answer looks complete: .*"kind":"end"`, problems)
		assert.Regexp(t, `a call has not ended: .*"kind":"silence","at":"(request|header)"`, problems)
	})
}

// simulate runs faults.js against two pods, and returns the broken invariants.
func simulate(t *testing.T, sim simulation) string {
	srv, app := redistest.Start(t), &countingApp{t: t, counts: map[string]handlerCount{}}
	sim.Pods = []string{app.startPod(srv), app.startPod(srv)}
	config, err := json.Marshal(sim)
	require.NoError(t, err)
	node := testkit.Program(t, "node", "apt-get install nodejs, or brew install node")
	out, err := exec.CommandContext(t.Context(), node, nodeDir+"/faults.js", string(config)).CombinedOutput()
	require.NoError(t, err, "%s", out)
	t.Logf("%s", out)
	return string(out)
}

// A countingApp has a chat and payments, and counts the handlers of each ID.
type countingApp struct {
	t      *testing.T
	mu     sync.Mutex
	counts map[string]handlerCount
}

type handlerCount struct {
	Runs    int `json:"runs"`
	Running int `json:"running"`
}

func (app *countingApp) startPod(srv *redistest.Server) (url string) {
	locks, user, id := sitetest.OpenLocks(app.t, srv), keyfuncs.Const("ann"), keyfuncs.PathValue("id")
	chat, err := preset.Chat(locks, preset.ChatConfig{User: user, Session: id})
	require.NoError(app.t, err)
	payments, err := preset.Payments(locks, preset.PaymentsConfig{User: user, Resource: id})
	require.NoError(app.t, err)

	mux := http.NewServeMux()
	mux.Handle("POST /pay/{id}", httplock.Wrap(payments)(app.counted(func(w http.ResponseWriter, _ *http.Request) {
		_, _ = io.WriteString(w, "paid")
	})))
	mux.Handle("POST /chat/{id}", httplock.Wrap(chat)(app.counted(app.answer)))
	mux.HandleFunc("GET /stream/{id}", chat.Resume)
	mux.HandleFunc("POST /stop/{id}", chat.Stop)
	mux.HandleFunc("GET /state/{id}", func(w http.ResponseWriter, r *http.Request) {
		_ = json.NewEncoder(w).Encode(app.add(r, 0, 0))
	})
	return serveTest(app.t, mux)
}

func (app *countingApp) counted(handler http.HandlerFunc) http.HandlerFunc {
	return func(w http.ResponseWriter, r *http.Request) {
		app.add(r, 1, 1)
		defer app.add(r, 0, -1)
		handler(w, r)
	}
}

func (app *countingApp) add(r *http.Request, runs, running int) handlerCount {
	app.mu.Lock()
	defer app.mu.Unlock()
	count := app.counts[r.PathValue("id")]
	count.Runs += runs
	count.Running += running
	app.counts[r.PathValue("id")] = count
	return count
}

// answer streams six words without a final event, so only the stream route can confirm the end.
// For the message "endless", answer then waits for its Stop.
func (app *countingApp) answer(w http.ResponseWriter, r *http.Request) {
	message, _ := io.ReadAll(r.Body)
	w.Header().Set("Content-Type", "text/event-stream")
	for i := range 6 {
		fmt.Fprintf(w, "data: w%d\n\n", i)
		_ = http.NewResponseController(w).Flush()
		time.Sleep(10 * time.Millisecond)
	}
	if string(message) == "endless" {
		select {
		case <-r.Context().Done():
		case <-app.t.Context().Done():
		}
	}
}
