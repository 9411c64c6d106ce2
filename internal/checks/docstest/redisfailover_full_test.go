//go:build full

package docstest_test

import (
	"context"
	"crypto/rand"
	"fmt"
	"net"
	"os"
	"os/exec"
	"path/filepath"
	"slices"
	"strconv"
	"sync"
	"sync/atomic"
	"testing"
	"time"

	"github.com/redis/go-redis/v9"
	"github.com/stretchr/testify/assert"
	"github.com/stretchr/testify/require"

	"github.com/reqlock/reqlock/internal/testkit"
	"github.com/reqlock/reqlock/internal/testkit/proctest"
	"github.com/reqlock/reqlock/internal/testkit/redistest"
	"github.com/reqlock/reqlock/middleware/lock"
)

// These tests run the failover script, with the settings of docs/operation/redis.md, while clients pay.

const failoverScript = "../../../scripts/sentinel-failover"

func TestFailoverScriptLosesNoRecord(t *testing.T) {
	t.Parallel()
	for name, passwords := range map[string]redistest.Passwords{
		"only the servers have a password":    {Servers: "for-servers"},
		"the sentinels have another password": {Servers: "for-servers", Sentinels: "for-sentinels"},
	} {
		t.Run(name, func(t *testing.T) {
			t.Parallel()
			f := prepareFailover(t, passwords)
			require.Zero(t, f.startScript().ExitCode())

			f.assertOnlyWritableMaster(f.topology.AwaitMaster(f.old))
			f.assertPaymentsContinueAndRunOnce()
		})
	}
}

// The paused master pings its replicas once a second, also after the promotion. The replicas then need
// a full sync, and the new master refuses renewals until one of them has finished.
func TestFailoverScriptKeepsLeasesThroughAFullSync(t *testing.T) {
	t.Parallel()
	f := prepareFailover(t, redistest.Passwords{})

	// Each second of the configured delay becomes a minute, so that a busy machine cannot be mistaken for it.
	for _, server := range f.topology.Servers() {
		const setting = "repl-diskless-sync-delay"
		delay, err := strconv.Atoi(server.Client().ConfigGet(t.Context(), setting).Val()[setting])
		require.NoError(t, err)
		require.NoError(t, server.Client().ConfigSet(t.Context(), setting, strconv.Itoa(60*delay)).Err())
	}

	leases := make(map[string]lock.Lease)
	for name, locks := range redisLockers(t, 1, func() redis.UniversalClient { return f.topology.Client() }) {
		require.Eventually(t, func() bool {
			lease, err := locks.Acquire(t.Context(), rand.Text(), lock.Options{TTL: time.Minute})
			leases[name] = lease
			return err == nil
		}, redisPatience, redisPoll)
	}

	require.Zero(t, f.startScript().ExitCode())
	f.assertOnlyWritableMaster(f.topology.AwaitMaster(f.old))
	f.assertPaymentsContinueAndRunOnce()
	for name, lease := range leases {
		assert.NoError(t, context.Cause(lease.Context()), name)
	}
}

func TestOldMasterRestartsAsAReplicaAfterTheFailoverScript(t *testing.T) {
	t.Parallel()
	f := prepareFailover(t, redistest.Passwords{})
	require.Zero(t, f.startScript().ExitCode())

	f.old.Restart()
	assert.Equal(t, "slave", f.old.Client().InfoMap(t.Context(), "replication").Item("Replication", "role"))
}

func TestFailoverScriptWarnsIfItCannotSaveTheRole(t *testing.T) {
	t.Parallel()
	f := prepareFailover(t, redistest.Passwords{})
	f.forbid(f.old, "config")

	script := f.startScript()
	require.Zero(t, script.ExitCode())
	assert.Contains(t, script.Output(), "has not saved its new role")
	f.assertOnlyWritableMaster(f.topology.AwaitMaster(f.old))
	f.assertPaymentsContinueAndRunOnce()
}

func TestRefusedFailoverScriptKeepsTheMaster(t *testing.T) {
	t.Parallel()
	for name, tt := range map[string]struct {
		prepare func(f *plannedFailover)
		output  string
	}{
		"the master refuses the pause":                 {func(f *plannedFailover) { f.forbid(f.old, "client") }, "NOPERM"},
		"the name is unknown":                          {func(f *plannedFailover) { f.name = "other" }, "No such master"},
		"Sentinel has no candidate":                    {func(f *plannedFailover) { f.exclude(f.topology.Replicas()...) }, "NOGOODSLAVE"},
		"a replica is behind":                          {(*plannedFailover).stallAReplica, "a replica is behind"},
		"a replica is not connected":                   {(*plannedFailover).disconnectAReplica, "a replica is behind"},
		"a replica falls behind just before the pause": {(*plannedFailover).stallAReplicaAtThePause, "a replica is behind"},
		"Sentinel abandons the promotion": {func(f *plannedFailover) {
			setOnSentinels(f.t, f.topology, "failover-timeout", time.Second)
			f.blockPromotion()
		}, "promoted no replica"},
	} {
		t.Run(name, func(t *testing.T) {
			t.Parallel()
			f := prepareFailover(t, redistest.Passwords{})
			tt.prepare(f)

			script := f.startScript()
			assert.NotZero(t, script.ExitCode())
			assert.Contains(t, script.Output(), tt.output)

			f.assertOnlyWritableMaster(f.old)
			f.assertPaymentsContinueAndRunOnce()
		})
	}
}

// The promotion takes longer than one pause. A second operator starts the script meanwhile, and
// Sentinel refuses that second failover.
func TestFailoverScriptKeepsThePauseDuringALatePromotion(t *testing.T) {
	t.Parallel()
	const pause = 3 * time.Second
	f := prepareFailover(t, redistest.Passwords{})
	require.Contains(t, read(t, failoverScript), "PAUSE 60000")
	f.wrapCLI(`if [[ $* == *" PAUSE 60000 WRITE" ]]; then set -- "${@:1:$#-2}" 3000 WRITE; fi`)
	candidate := f.blockPromotion()

	first := f.startScript()
	first.WaitFor("OK")
	second := f.startScript()
	second.WaitFor("INPROG")
	assert.Error(t, writeWithin(t, f.old, 2*pause), "the old master has accepted a write")

	require.NoError(t, candidate.Client().Do(t.Context(), "replicaof", "no", "one").Err())
	assert.Zero(t, first.ExitCode())
	assert.Zero(t, second.ExitCode())
	f.assertOnlyWritableMaster(candidate)
	f.assertPaymentsContinueAndRunOnce()
}

func TestFailoverScriptKeepsThePauseIfTheOldMasterStaysAMaster(t *testing.T) {
	t.Parallel()
	f := prepareFailover(t, redistest.Passwords{})
	f.forbid(f.old, "replicaof")

	assert.NotZero(t, f.startScript().ExitCode())
	f.topology.AwaitMaster(f.old)
	assert.Error(t, writeWithin(t, f.old, time.Second), "the old master has accepted a write")
	f.assertPaymentsContinueAndRunOnce()
}

// A plannedFailover is a Sentinel set-up with the page's settings, and with pods that serve payments.
type plannedFailover struct {
	t         *testing.T
	topology  *redistest.Sentinel
	old       *redistest.Server // the master before the script
	passwords redistest.Passwords
	name      string   // the script's argument for the master's name
	env       []string // the script's environment, except the passwords

	pods        []*countingPod
	paid        atomic.Int64 // the number of orders that each pod has finished
	stopClients func()
}

func prepareFailover(t *testing.T, passwords redistest.Passwords) *plannedFailover {
	testkit.Program(t, "redis-cli", "apt-get install redis-tools, or brew install redis")
	topology := redistest.StartSentinelWithPasswords(t, passwords, documentedSettings(t, true)...)
	preventAutomaticFailovers(t, topology)
	setOnSentinels(t, topology, "failover-timeout", 3*time.Minute) // Sentinel's default

	f := &plannedFailover{
		t:         t,
		topology:  topology,
		old:       topology.Master(),
		passwords: passwords,
		name:      topology.Name(),
		env:       []string{"PATH=" + os.Getenv("PATH")},
		pods:      startCountingPods(t, func() redis.UniversalClient { return topology.Client() }),
	}
	f.startClients()
	f.awaitPayments()
	return f
}

// startClients pays one order after another on each pod, until stopClients is called.
func (f *plannedFailover) startClients() {
	ctx, cancel := context.WithCancel(f.t.Context())
	var clients sync.WaitGroup
	clients.Go(func() {
		for order := 0; ctx.Err() == nil; order++ {
			f.payOnAllPods(order)
			f.paid.Add(1)
			time.Sleep(redisPoll)
		}
	})

	f.stopClients = func() {
		cancel()
		clients.Wait()
	}
	f.t.Cleanup(f.stopClients)
}

func (f *plannedFailover) payOnAllPods(order int) {
	var payments sync.WaitGroup
	for _, pod := range f.pods {
		payments.Go(func() { pod.pay(order) })
	}
	payments.Wait()
}

// awaitPayments waits until some new payments have succeeded.
func (f *plannedFailover) awaitPayments() {
	want := f.paid.Load() + 5
	require.Eventually(f.t, func() bool { return f.paid.Load() >= want }, redisPatience, redisPoll)
}

func (f *plannedFailover) startScript() *proctest.Process {
	host, port, err := net.SplitHostPort(f.topology.Addrs()[0])
	require.NoError(f.t, err)

	cmd := exec.Command(failoverScript, host, port, f.name)
	cmd.Env = slices.Clone(f.env)
	if f.passwords.Servers != "" {
		cmd.Env = append(cmd.Env, "REDIS_PASSWORD="+f.passwords.Servers)
	}
	if f.passwords.Sentinels != "" {
		cmd.Env = append(cmd.Env, "SENTINEL_PASSWORD="+f.passwords.Sentinels)
	}
	return proctest.Start(f.t, cmd)
}

// wrapCLI runs shell code before each of the script's calls of redis-cli. The code can change the arguments.
func (f *plannedFailover) wrapCLI(code string) {
	file := filepath.Join(f.t.TempDir(), "wrapper")
	wrapper := fmt.Sprintf("redis-cli() {\n%s\ncommand redis-cli \"$@\"\n}\n", code)
	require.NoError(f.t, os.WriteFile(file, []byte(wrapper), 0o600))
	f.env = append(f.env, "BASH_ENV="+file)
}

// forbid makes server refuse a command.
func (f *plannedFailover) forbid(server *redistest.Server, command string) {
	require.NoError(f.t, server.Client().ACLSetUser(f.t.Context(), "default", "-"+command).Err())
}

// exclude gives replicas the priority 0, and waits until the script's sentinel will not promote them.
func (f *plannedFailover) exclude(replicas ...*redistest.Server) {
	for _, replica := range replicas {
		require.NoError(f.t, replica.Client().ConfigSet(f.t.Context(), "replica-priority", "0").Err())
	}

	require.Eventually(f.t, func() bool {
		list := redis.NewMapStringStringSliceCmd(f.t.Context(), "sentinel", "replicas", f.topology.Name())
		_ = f.topology.Sentinels()[0].Client().Process(f.t.Context(), list)
		excluded := 0
		for _, replica := range list.Val() {
			if replica["slave-priority"] == "0" {
				excluded++
			}
		}
		return excluded == len(replicas)
	}, redisPatience, redisPoll)
}

// blockPromotion leaves one candidate, which refuses Sentinel's command for a promotion but accepts REPLICAOF.
func (f *plannedFailover) blockPromotion() (candidate *redistest.Server) {
	replicas := f.topology.Replicas()
	f.exclude(replicas[1])
	f.forbid(replicas[0], "multi")
	f.forbid(replicas[0], "slaveof")
	return replicas[0]
}

// stallAReplica keeps the latest payments from one replica, which still replies to the sentinels.
func (f *plannedFailover) stallAReplica() {
	replica := f.topology.Replicas()[0]
	require.NoError(f.t, replica.Client().Do(f.t.Context(), "client", "pause", redisPatience.Milliseconds(), "write").Err())
	f.awaitPayments()
}

// disconnectAReplica keeps one replica from synchronizing, as just after its restart. The master
// then does not list that replica, but Sentinel could promote it.
func (f *plannedFailover) disconnectAReplica() {
	f.forbid(f.old, "psync")
	f.forbid(f.old, "sync")
	replica := f.topology.Replicas()[0]
	require.NoError(f.t, replica.Client().ClientKillByFilter(f.t.Context(), "type", "master").Err())
	f.awaitPayments()
}

// lastWrite stalls one replica and writes to the master before a pause. Its arguments are the
// addresses of those two servers.
const lastWrite = `
if [[ $* == *" PAUSE "* ]]; then
  command redis-cli -u redis://%s CLIENT PAUSE 60000 WRITE
  command redis-cli -u redis://%s SET last write
fi
`

func (f *plannedFailover) stallAReplicaAtThePause() {
	f.wrapCLI(fmt.Sprintf(lastWrite, f.topology.Replicas()[0].Addr(), f.old.Addr()))
}

// assertOnlyWritableMaster checks that master accepts a write long before a pause would end, and
// that the other servers are replicas.
func (f *plannedFailover) assertOnlyWritableMaster(master *redistest.Server) {
	for _, server := range f.topology.Servers() {
		role := server.Client().InfoMap(f.t.Context(), "replication").Item("Replication", "role")
		require.Equal(f.t, server == master, role == "master", "%s is a %s", server.Addr(), role)
	}

	// A new master refuses writes until a replica has connected.
	require.Eventually(f.t, func() bool { return writeWithin(f.t, master, time.Second) == nil }, redisPatience/2, redisPoll)
}

// assertPaymentsContinueAndRunOnce waits for new payments, and then retries all payments.
func (f *plannedFailover) assertPaymentsContinueAndRunOnce() {
	f.awaitPayments()
	f.stopClients()

	for order := range int(f.paid.Load()) {
		f.payOnAllPods(order)
	}
	for _, pod := range f.pods {
		pod.assertNothingRanTwice()
	}
}

// writeWithin returns an error if server refuses a write, or does not accept it within limit.
func writeWithin(t *testing.T, server *redistest.Server, limit time.Duration) error {
	ctx, cancel := context.WithTimeout(t.Context(), limit)
	defer cancel()
	return server.Client().WithTimeout(limit).Set(ctx, "probe", "", 0).Err()
}
