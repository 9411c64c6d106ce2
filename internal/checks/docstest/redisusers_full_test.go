//go:build full

package docstest_test

import (
	"context"
	"net"
	"os"
	"os/exec"
	"regexp"
	"strings"
	"testing"
	"time"

	"github.com/redis/go-redis/v9"
	"github.com/stretchr/testify/assert"
	"github.com/stretchr/testify/require"

	"github.com/reqlock/reqlock/internal/testkit"
	"github.com/reqlock/reqlock/internal/testkit/guardtest"
	"github.com/reqlock/reqlock/internal/testkit/redistest"
	"github.com/reqlock/reqlock/middleware/lock"
	"github.com/reqlock/reqlock/middleware/once"
	"github.com/reqlock/reqlock/middleware/redsynclock"
)

// These tests create the ACL users of docs/operation/redis.md, and add no right.

// documentedUsers returns the page's lines of redis.conf for all features, and for the locks of redsynclock.
func documentedUsers(t *testing.T) (complete, locksOnly string) {
	blocks := redisBlocks(t, "Access rights and proxies", "text")
	require.Len(t, blocks, 2)
	return blocks[0], blocks[1]
}

func TestDocumentedUserSurvivesARestartAndAFailover(t *testing.T) {
	t.Parallel()
	user, _ := documentedUsers(t)
	topology := redistest.StartSentinel(t, append(documentedSettings(t, true), user)...)
	preventAutomaticFailovers(t, topology)
	setOnSentinels(t, topology, "failover-timeout", redisPatience)
	pods := startCountingPods(t, func() redis.UniversalClient {
		return topology.Client(func(o *redis.FailoverOptions) {
			o.Username = "reqlock"
			o.Password = "secret"
			o.DB = 1
		})
	})
	work := func(id int) {
		for _, pod := range pods {
			pod.pay(id)
			pod.deliver(id)
			pod.runJob(id)
		}
	}
	work(1)

	old := topology.Master()
	old.Restart()
	work(2)

	topology.Failover()
	topology.AwaitMaster(old)
	old.Kill()
	work(3)
}

func TestDocumentedUserRepairsAndRestoresClaims(t *testing.T) {
	t.Parallel()
	user, _ := documentedUsers(t)
	server := redistest.Start(t, user)
	client := redis.NewClient(&redis.Options{Addr: server.Addr(), Username: "reqlock", Password: "secret"})
	closeAfterTest(t, client, nil)

	var events guardtest.Events
	locks, err := redsynclock.New(client, redsynclock.WithObserver(events.Observe))
	closeAfterTest(t, locks, err)
	runner, err := once.New(locks, "jobs", time.Hour)
	require.NoError(t, err)

	_, _, err = once.Do(t.Context(), runner, "1", func(ctx context.Context) (string, error) {
		once.MarkUnknown(ctx)
		return "", nil
	})
	require.NoError(t, err)
	require.NoError(t, runner.Resolve(t.Context(), "1", "done"))

	server.Restart()
	require.Eventually(t, func() bool { return len(guardtest.Of[lock.Degraded](&events)) > 0 }, redisPatience, redisPoll)
	assert.ErrorContains(t, guardtest.Of[lock.Degraded](&events)[0].Err, "restored the claims of 1 operations")
}

// Other tests read the rights from the package comment, so the page must have the same ones.
func TestPackageCommentCreatesTheDocumentedUser(t *testing.T) {
	t.Parallel()
	testkit.Program(t, "redis-cli", "apt-get install redis-tools, or brew install redis")
	comment := commentMarker.ReplaceAllString(read(t, "../../../middleware/redislock/doc.go"), "")
	arguments := regexp.MustCompile(`redis-cli (ACL SETUSER (?:.*\\\n)*.*)`).FindStringSubmatch(comment)
	require.NotNil(t, arguments)

	running := redistest.Start(t)
	host, port, err := net.SplitHostPort(running.Addr())
	require.NoError(t, err)
	cmd := exec.Command("bash", "-c", `redis-cli -e -h "$0" -p "$1" `+arguments[1], host, port)
	cmd.Env = []string{"PATH=" + os.Getenv("PATH")}
	output, err := cmd.CombinedOutput()
	require.NoError(t, err, "%s", output)

	user, _ := documentedUsers(t)
	assert.ElementsMatch(t, aclRules(t, redistest.Start(t, user)), aclRules(t, running))
}

func aclRules(t *testing.T, server *redistest.Server) []string {
	users, err := server.Client().ACLList(t.Context()).Result()
	require.NoError(t, err)
	return strings.Fields(strings.Join(users, " "))
}

func TestDocumentedLockUserSelectsADatabaseAndWarnsOfEviction(t *testing.T) {
	t.Parallel()
	_, user := documentedUsers(t)
	server := redistest.Start(t, user, "maxmemory-policy volatile-lru")
	client := redis.NewClient(&redis.Options{Addr: server.Addr(), Username: "reqlock", Password: "secret", DB: 1})
	closeAfterTest(t, client, nil)

	var events guardtest.Events
	locks, err := redsynclock.New(client, redsynclock.WithObserver(events.Observe))
	closeAfterTest(t, locks, err)

	lease, err := locks.Acquire(t.Context(), "order", lock.Options{})
	require.NoError(t, err)
	require.NoError(t, lease.Release(t.Context()))
	assert.ErrorContains(t, guardtest.Await[lock.Degraded](t, &events).Err, "volatile-lru")
}

// While a hash slot migrates, the old master redirects a command for a new key, and the client sends ASKING.
func TestDocumentedUsersFollowAMigratingSlot(t *testing.T) {
	t.Parallel()
	complete, locksOnly := documentedUsers(t)
	cluster := redistest.StartCluster(t, complete, strings.Replace(locksOnly, "user reqlock", "user locks", 1))
	masters := cluster.Masters()
	key := cluster.Key(masters[0], "reqlock:key-")
	cluster.BeginMigration(key, masters[1])

	for _, user := range []string{"reqlock", "locks"} {
		client := redis.NewClusterClient(&redis.ClusterOptions{Addrs: cluster.Addrs(), Username: user, Password: "secret"})
		closeAfterTest(t, client, nil)
		assert.NoError(t, client.Set(t.Context(), key, user, 0).Err(), user)
	}
}
