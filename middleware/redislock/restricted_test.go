package redislock_test

import (
	"bytes"
	"context"
	"net"
	"net/http"
	"os"
	"path/filepath"
	"regexp"
	"strings"
	"testing"
	"time"

	"github.com/redis/go-redis/v9"
	"github.com/stretchr/testify/assert"
	"github.com/stretchr/testify/require"

	"github.com/reqlock/reqlock/internal/testkit/redistest"
	"github.com/reqlock/reqlock/middleware"
)

// A restriction describes the commands that a server, or a proxy in front of it, refuses.
type restriction struct {
	rights  string // ACL rules of the user, or "" for the default user
	blocked string // lower-case commands that the proxy blocks, or "" for no proxy
	action  int    // the proxy's reaction to a blocked command
}

// start starts a restricted server, and returns it with a function that creates clients.
func (r restriction) start(t *testing.T) (server *redistest.Server, client func() *redis.Client) {
	var o redis.Options
	if r.rights == "" {
		server = redistest.Start(t)
	} else {
		server = redistest.Start(t, "user reqlock on >secret "+r.rights)
		o.Username, o.Password = "reqlock", "secret"
	}

	o.Addr = server.Addr()
	if r.blocked != "" {
		o.Dialer = func(ctx context.Context, network, addr string) (net.Conn, error) {
			conn, err := new(net.Dialer).DialContext(ctx, network, addr)
			return filteredConn{conn, r}, err
		}
	}
	return server, func() *redis.Client { return newClient(t, new(o)) }
}

func (r restriction) pair(t *testing.T) pair {
	p := pair{t: t, started: make(chan struct{}, 2), finish: make(chan struct{}, 2)}
	handler := func(w http.ResponseWriter, r *http.Request) {
		p.started <- struct{}{}
		<-p.finish
		respondDone(w, r)
	}

	server, client := r.start(t)
	p.server = server
	p.holder = serve(t, client(), handler, middleware.WithTTL(longTTL), middleware.WithWait(patience))
	timeout := longTimeout
	if r.blocked == "subscribe" && r.action != unknownCommand { // detected after several timeouts
		timeout = defaultTimeout
	}
	p.waiter = serveWith(t, client(), timeout, handler, middleware.WithTTL(longTTL), middleware.WithWait(patience))
	return p
}

const (
	unknownCommand = iota
	closeConnection
	noReply
)

func without(commands string) restriction {
	return restriction{rights: "~* &* +@all -" + strings.ReplaceAll(commands, " ", " -")}
}

// A filteredConn simulates a proxy that blocks some commands, like those of some cloud providers.
type filteredConn struct {
	net.Conn
	restriction
}

func (c filteredConn) Write(b []byte) (int, error) {
	for command := range strings.FieldsSeq(c.blocked) {
		name := []byte("\r\n" + command + "\r\n")
		switch {
		case !bytes.Contains(b, name):
		case c.action == unknownCommand: // a misspelt name of the same length
			b = bytes.ReplaceAll(b, name, []byte("\r\n_"+command[1:]+"\r\n"))
		case c.action == closeConnection: // the server closes its side too
			return len(b), c.Conn.(*net.TCPConn).CloseWrite()
		default:
			return len(b), nil
		}
	}
	return c.Conn.Write(b)
}

// A pair is two processes that contend for the key "/key". Each handler runs until it
// receives from finish.
type pair struct {
	t               *testing.T
	server          *redistest.Server
	holder, waiter  *service
	started, finish chan struct{}
}

func (p pair) awaitStart(responses <-chan response) {
	p.t.Helper()
	select {
	case <-p.started:
	case a := <-responses:
		require.Fail(p.t, "the request was rejected", "%+v", a)
	case <-time.After(patience):
		require.Fail(p.t, "the handler did not start")
	}
}

// contend makes one request wait for another, and checks that it runs soon after the first
// finishes.
func (p pair) contend() {
	p.t.Helper()
	first := p.holder.postLater("key")
	p.awaitStart(first)
	second := p.waiter.postLater("key")
	awaitKeyQueued(p.t, p.server, "/key", 1)

	p.finish <- struct{}{}
	finished := time.Now()
	p.awaitStart(second)
	assert.Less(p.t, time.Since(finished), soon)

	p.finish <- struct{}{}
	(<-first).assertServed(p.t)
	(<-second).assertServed(p.t)
}

// The warning names the consequence and the commands to allow.
func TestRestrictedPubSubStillServesWaitersAndWarnsOnce(t *testing.T) {
	t.Parallel()
	const pollingWarning = ".* asks every 5 to 500 ms .*; allow SUBSCRIBE, and PUBLISH in scripts, on the channels reqlock:inbox:"
	cases := []struct {
		name string
		restriction
		log string // pattern of the waiter's warning
	}{
		{"no SUBSCRIBE", without("subscribe"), "SUBSCRIBE: NOPERM" + pollingWarning},
		{"no channels", restriction{rights: "~* resetchannels +@all"}, "SUBSCRIBE: NOPERM" + pollingWarning},
		{"other channels", restriction{rights: "~* resetchannels &shop:* +@all"}, "SUBSCRIBE: NOPERM" + pollingWarning},
		{"no pub/sub at all", without("@pubsub"), "SUBSCRIBE: NOPERM" + pollingWarning},
		{"SUBSCRIBE unknown to a proxy", restriction{"", "subscribe", unknownCommand}, "SUBSCRIBE: ERR unknown command" + pollingWarning},
		{"SUBSCRIBE ends the connection", restriction{"", "subscribe", closeConnection}, "SUBSCRIBE fails, while scripts are run: EOF" + pollingWarning},
		{"SUBSCRIBE gets no reply", restriction{"", "subscribe", noReply}, "SUBSCRIBE fails, while scripts are run: .*timeout" + pollingWarning},
		{"no PUBLISH", without("publish"), "PUBLISH in scripts: .*" + pollingWarning},
		{"no PUBSUB", without("pubsub"), "PUBSUB NUMSUB in scripts: .*given to a process that died waiting.*; allow PUBSUB"},
	}

	for _, c := range cases {
		t.Run(c.name, func(t *testing.T) {
			t.Parallel()
			p := c.pair(t)
			p.contend()
			p.waiter.awaitLog("configuration problem")

			p.contend()
			p.waiter.requireOneWarning(c.log)
			require.Empty(t, p.holder.log.String(), "the holder never waited, so it must log nothing")
		})
	}
}

// Without INFO, a Locker cannot detect a restart.
func TestRestrictedInfoWarnsInEachProcess(t *testing.T) {
	t.Parallel()
	for _, r := range []restriction{without("info"), {"", "info", unknownCommand}} {
		p := r.pair(t)
		p.contend()
		for _, s := range []*service{p.holder, p.waiter} {
			s.awaitLog("configuration problem")
			s.requireOneWarning("INFO: (NOPERM|ERR unknown command).*restart.*; allow INFO")
		}
	}
}

const aclAdvice = `.*must be allowed EVAL, EVALSHA, the commands in the scripts and the keys .* see the comment of package redislock`

func TestRestrictedScriptsFailRequestsAndWarnOnce(t *testing.T) {
	t.Parallel()
	cases := []struct {
		name string
		restriction
		log string
	}{
		{"no scripts", without("@scripting"), "NOPERM.*eval"},
		{"no EVAL", without("eval evalsha"), "NOPERM.*eval"},
		{"scripts unknown to a proxy", restriction{"", "eval evalsha", unknownCommand}, "unknown command ._val."},
		{"other keys", restriction{rights: "~shop:* &* +@all"}, "NOPERM"},
		{"no EXISTS", without("exists"), "script"},
		{"no SET", without("set"), "script"},
		{"no TIME", without("time"), "(can't run this command|no permissions to run the 'time' command)"},
	}

	for _, c := range cases {
		t.Run(c.name, func(t *testing.T) {
			t.Parallel()
			_, client := c.start(t)
			s := serve(t, client(), respondDone)

			for range 3 {
				s.post("key").assertUnavailable(t)
			}
			s.requireOneWarning(c.log + aclAdvice)
		})
	}
}

func TestRestrictedQueueCommandsFailOnlyWaiters(t *testing.T) {
	t.Parallel()
	for _, command := range []string{"get", "hdel", "hset", "pexpire", "pttl", "zadd", "zcard", "zrank", "zscore"} {
		t.Run(command, func(t *testing.T) {
			t.Parallel()
			p := without(command).pair(t)
			first := p.holder.postLater("key")
			if command == "get" { // a release needs GET too
				p.finish <- struct{}{}
				(<-first).assertServed(t)
				p.holder.requireOneWarning("script" + aclAdvice)
				return
			}

			p.awaitStart(first)
			for range 3 {
				p.waiter.post("key").assertUnavailable(t)
			}
			p.waiter.requireOneWarning("script" + aclAdvice)

			p.finish <- struct{}{}
			(<-first).assertServed(t)
		})
	}
}

// The Locker sends a script's source on first use, and its hash after that.
func TestRestrictedEvalshaFailsFromTheSecondRequest(t *testing.T) {
	t.Parallel()
	_, client := without("evalsha").start(t)
	s := serve(t, client(), respondDone)
	s.post("key").assertServed(t)
	for range 3 {
		s.post("key").assertUnavailable(t)
	}
	s.requireOneWarning("NOPERM.*evalsha" + aclAdvice)
}

// The next request finds the key busy, and the log explains why.
func TestRestrictedDelKeepsTheLockUntilItExpires(t *testing.T) {
	t.Parallel()
	_, client := without("del").start(t)
	s := serve(t, client(), respondDone, middleware.WithTTL(time.Second), middleware.WithWait(0))
	s.post("key").assertServed(t)
	s.requireOneWarning("script" + aclAdvice)
	s.post("key").assertRejected(t, http.StatusTooManyRequests, "busy")
	require.Eventually(t, func() bool { return s.post("key").served() }, patience, 10*time.Millisecond)
}

// documentedRights returns the ACL rules in the package comment.
func documentedRights(t *testing.T) string {
	doc, err := os.ReadFile("doc.go")
	require.NoError(t, err)
	_, rights, found := strings.Cut(string(doc), "ACL SETUSER reqlock on '>secret' ")
	require.True(t, found)
	rights, _, _ = strings.Cut(rights, "//\n")
	return strings.Join(strings.Fields(strings.NewReplacer("//", " ", "'", "", "\\", "").Replace(rights)), " ")
}

// The rights in the package comment must also include every command that a script calls.
// TestStoreConformance runs the stores with these rights.
func TestDocumentedACLRightsSuffice(t *testing.T) {
	t.Parallel()
	rights := documentedRights(t)
	scripts, err := filepath.Glob("internal/*/lua/*.lua")
	require.NotEmpty(t, scripts)
	require.NoError(t, err)

	calls := regexp.MustCompile(`(?:call|refusal)\('(\w+)'`)
	for _, name := range scripts {
		script, err := os.ReadFile(name)
		require.NoError(t, err)
		for _, call := range calls.FindAllStringSubmatch(string(script), -1) {
			require.Regexp(t, `\+`+strings.ToLower(call[1])+`\b`, rights, name)
		}
	}

	p := restriction{rights: rights}.pair(t)
	p.contend()
	p.contend()
	require.Empty(t, p.holder.log.String())
	require.Empty(t, p.waiter.log.String())
}
