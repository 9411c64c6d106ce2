//go:build full

package main

import (
	"context"
	"strings"
	"sync"
	"testing"
	"time"

	"github.com/redis/go-redis/v9"
	"github.com/stretchr/testify/assert"
	"github.com/stretchr/testify/require"

	"github.com/reqlock/reqlock/internal/testkit/redistest"
)

var passwords = redistest.Passwords{Servers: secret + "a", Sentinels: secret + "b"}

func sentinelURL(s *redistest.Sentinel, p redistest.Passwords) string {
	return "redis://:" + p.Sentinels + "@" + s.Addrs()[0] + "?master_name=" + s.Name() + "&password=" + p.Servers
}

// startSentinel starts a Sentinel with the manual's settings, and waits until it passes the check.
func startSentinel(t *testing.T) (s *redistest.Sentinel, url string) {
	s = redistest.StartSentinelWithPasswords(t, passwords, allSettings(t))
	wait := fromManual(t, "`sentinel down-after-milliseconds mymaster (\\d+)`")
	do(t, "SENTINEL SET "+s.Name()+" down-after-milliseconds "+wait, s.Sentinels()...)

	url = sentinelURL(s, passwords)
	await(t, url, 0)
	return s, url
}

// startCluster starts a Cluster with the manual's settings, and waits until it passes the check.
func startCluster(t *testing.T) *redistest.Cluster {
	c := redistest.StartCluster(t, basicSettings(t), podUser(t),
		fromManual(t, "`(cluster-node-timeout \\d+)`"), fromManual(t, "`(cluster-require-full-coverage \\w+)`"))
	await(t, c.Addrs()[0], 0)
	return c
}

// worstAddrs returns the addresses of the last finding.
func (r result) worstAddrs() []string {
	matches := problemLine.FindAllStringSubmatch(r.output, -1)
	if len(matches) == 0 {
		return nil
	}
	return strings.Fields(matches[len(matches)-1][3])
}

// A mistake is a command whose last argument can be wrong or right.
type mistake struct {
	server                *redistest.Server
	command, wrong, right string
	status                int
	problem               string
}

func expectEachIsFound(t *testing.T, address string, mistakes []mistake) {
	for _, m := range mistakes {
		do(t, m.command+" "+m.wrong, m.server)
		r := await(t, address, m.status, m.problem)
		assert.Equal(t, []string{m.server.Addr()}, r.worstAddrs(), m.command)

		do(t, m.command+" "+m.right, m.server)
	}
	await(t, address, 0)
}

func TestSettingsWithSentinel(t *testing.T) {
	t.Parallel()
	s, url := startSentinel(t)
	replica, other := s.Replicas()[0], s.Sentinels()[2]
	setWait := "SENTINEL SET " + s.Name() + " down-after-milliseconds"

	expectEachIsFound(t, url, []mistake{
		{other, setWait, "2001", "2000", 0, "warn down-after-milliseconds"},
		{other, setWait, "4999", "2000", 0, "warn down-after-milliseconds"},
		{other, setWait, "5000", "2000", 1, "FAIL down-after-milliseconds"},
		{s.Sentinels()[0], "SENTINEL SET " + s.Name() + " quorum", "4", "2", 1, "FAIL sentinels"},
		{replica, "CONFIG SET maxmemory-policy", "allkeys-lru", "noeviction", 0, "warn maxmemory-policy"},
		{replica, "CONFIG SET appendonly", "no", "yes", 1, "FAIL appendonly"},
		{replica, "CONFIG SET min-replicas-to-write", "0", "1", 0, "warn min-replicas-to-write"},
		{replica, "CONFIG SET min-replicas-to-write", "2", "1", 1, "FAIL min-replicas-to-write"},
		{replica, "CONFIG SET min-replicas-max-lag", "10", "2", 0, "warn min-replicas-max-lag"},
		{replica, "CONFIG SET repl-diskless-sync-delay", "5", "0", 0, "warn repl-diskless-sync-delay"},
		{replica, "CONFIG SET requirepass", "other", passwords.Servers, 1, "FAIL login"},
	})

	// The delay has no effect on a sync through the disk.
	do(t, "CONFIG SET repl-diskless-sync no", replica)
	do(t, "CONFIG SET repl-diskless-sync-delay 5", replica)
	await(t, url, 0)

	do(t, "CONFIG SET replica-priority 0", s.Replicas()...)
	await(t, url, 1, "FAIL replicas")
}

func TestAddressesAndLoginsWithSentinel(t *testing.T) {
	t.Parallel()
	s, url := startSentinel(t)

	check(t, sentinelURL(s, redistest.Passwords{Servers: passwords.Servers, Sentinels: secret})).expectError(t, "the sentinel refuses")
	check(t, sentinelURL(s, redistest.Passwords{Servers: secret, Sentinels: passwords.Sentinels})).expectError(t, "the Redis server refuses")
	check(t, url+"&master_name="+secret).expectError(t, "SENTINEL MASTERS")
	check(t, ":"+passwords.Sentinels+"@"+s.Addrs()[0]).expectError(t, "add ?master_name=")
	check(t, url+"&addr="+s.Addrs()[1]+"?password="+secret).expectError(t, "&addr=host:port")
	check(t, url+"&addr="+secret+"@"+s.Addrs()[1]).expectError(t, "&addr=host:port")

	deadFirst := strings.Replace(url, s.Addrs()[0], redistest.FreeAddr(t), 1) + "&addr=" + s.Addrs()[1]
	await(t, deadFirst, 0, "unknown unchecked")

	do(t, "ACL SETUSER default -config", s.Servers()...)
	r := await(t, url, 0, "unknown min-replicas-max-lag", "unknown min-replicas-to-write", "unknown repl-diskless-sync-delay")
	assert.Len(t, r.worstAddrs(), 3)
	assert.Contains(t, r.output, "3 unknowns on 3 servers")

	do(t, "ACL SETUSER default -sentinel", s.Sentinels()[1])
	do(t, "ACL SETUSER default +config", s.Servers()...)
	await(t, url, 1, "unknown down-after-milliseconds", "unknown unchecked")
}

func TestOutagesWithSentinel(t *testing.T) {
	t.Parallel()
	s, url := startSentinel(t)
	master, replicas := s.Master(), s.Replicas()

	replicas[0].Kill()
	r := await(t, url, 1, "unknown unchecked", "FAIL min-replicas-to-write")
	assert.Contains(t, r.output, "Restore or add a replica")

	do(t, "CONFIG SET min-replicas-to-write 0", master, replicas[1])
	s.Sentinels()[1].Kill()
	await(t, url, 0, "unknown unchecked")

	// One sentinel meets this quorum, but is no majority.
	do(t, "SENTINEL SET "+s.Name()+" quorum 1", s.Sentinels()[0])
	s.Sentinels()[2].Kill()
	replicas[1].Kill()
	r = await(t, url, 1, "unknown unchecked", "FAIL replicas", "FAIL sentinels")
	assert.Contains(t, r.output, "marked as down")

	master.Kill()
	await(t, url, 1, "unknown unchecked", "FAIL master", "FAIL replicas", "FAIL sentinels")
}

func TestSentinelNeedsConfig(t *testing.T) {
	t.Parallel()
	ca := newAuthority(t)
	master := ca.startRedis("127.0.0.1", "requirepass "+secret)
	ca.startRedis("127.0.0.1", "requirepass "+secret, "masterauth "+secret, "replicaof 127.0.0.1 "+master.tlsPort, `rename-command CONFIG ""`)
	awaitReplica(t, master.Server)
	args := append(ca.flags(), "rediss://127.0.0.1:"+ca.startSentinel("127.0.0.1", master)+"?master_name=main&password="+secret)

	require.EventuallyWithT(t, func(c *assert.CollectT) {
		r := check(c, args...).expect(c, 0, "warn replicas")
		assert.Contains(c, r.output, "rename-command")
	}, patience, poll)
}

// A port forward reaches a sentinel, but not the master that the sentinel names.
func TestMasterIsUnreachableButNotMarkedAsDown(t *testing.T) {
	t.Parallel()
	s := redistest.StartSentinel(t, allSettings(t))
	do(t, "SENTINEL SET "+s.Name()+" down-after-milliseconds 600000", s.Sentinels()...)
	s.Master().Kill()

	r := check(t, s.Addrs()[0]+"?master_name="+s.Name())
	assert.Equal(t, exitUnsafe, r.status)
	assert.Contains(t, r.output, "port forward")
	assert.Contains(t, r.output, "raise the TTL, and pass -accept down-after-milliseconds")
}

func TestSettingsOfACluster(t *testing.T) {
	t.Parallel()
	c := startCluster(t)
	master := c.Masters()[1]
	replica := c.Replica(master)
	seed := c.Replica(c.Masters()[0]).Addr()

	expectEachIsFound(t, "redis://"+seed+"?read_only=true&addr="+master.Addr(), []mistake{
		{master, "CONFIG SET cluster-node-timeout", "3000", "2000", 0, "warn cluster-node-timeout"},
		{replica, "CONFIG SET cluster-node-timeout", "15000", "2000", 1, "FAIL cluster-node-timeout"},
		{master, "CONFIG SET cluster-require-full-coverage", "yes", "no", 0, "warn cluster-require-full-coverage"},
		{replica, "CONFIG SET appendonly", "no", "yes", 1, "FAIL appendonly"},
	})

	r := await(t, "reqlock:"+secret+"@"+seed, 1, "unknown cluster-node-timeout", "unknown cluster-require-full-coverage")
	assert.ElementsMatch(t, c.Addrs(), r.worstAddrs())
	assert.Contains(t, r.output, "raise the TTL, and pass -accept cluster-node-timeout")
}

func TestClusterOfOneNodeNeedsNoClusterSettings(t *testing.T) {
	t.Parallel()
	s := redistest.Start(t, basicSettings(t), "cluster-enabled yes")
	assert.NoError(t, s.Client().ClusterAddSlotsRange(t.Context(), 0, 16383).Err())

	check(t, s.Addr()).expect(t, 0)
}

func TestSlotWithoutAMaster(t *testing.T) {
	t.Parallel()
	s := redistest.Start(t, basicSettings(t), "cluster-enabled yes")
	require.NoError(t, s.Client().ClusterAddSlotsRange(t.Context(), 1, 16383).Err())

	r := check(t, s.Addr()).expect(t, 1, "FAIL master")
	assert.Contains(t, r.output, "--cluster fix")

	// A node that has just joined also lists only some slots at first.
	seed := target{}.serverClient("tcp", s.Addr())
	defer seed.Close()
	seed.AddHook(afterSlotsHook{run: sync.OnceFunc(func() { do(t, "CLUSTER ADDSLOTS 0", s) })})
	d, err := askCluster(t.Context(), target{}, seed)
	require.NoError(t, err)
	assert.Empty(t, d.seedLackingSlots)
}

// afterSlotsHook calls run after each reply to CLUSTER SLOTS, before the caller gets that reply.
type afterSlotsHook struct {
	refusalHook // for the other methods
	run         func()
}

func (h afterSlotsHook) ProcessHook(next redis.ProcessHook) redis.ProcessHook {
	return func(ctx context.Context, cmd redis.Cmder) error {
		err := next(ctx, cmd)
		if cmd.FullName() == "cluster slots" {
			h.run()
		}
		return err
	}
}

// startWithoutMasterauth starts a Cluster whose only replica cannot log in to its master. The URL is the replica's.
func startWithoutMasterauth(t *testing.T) (master, replica *redistest.Server, url string) {
	servers := redistest.StartMasters(t, 2, basicSettings(t), "cluster-enabled yes", "cluster-node-timeout 2000", "requirepass "+secret)
	master, replica = servers[0], servers[1]
	require.NoError(t, master.Client().ClusterAddSlotsRange(t.Context(), 0, 16383).Err())
	replicate(t, replica, master)
	require.EventuallyWithT(t, func(c *assert.CollectT) {
		assert.Contains(c, replica.Client().ClusterNodes(t.Context()).Val(), "0-16383")
	}, patience, poll)
	return master, replica, ":" + secret + "@" + replica.Addr()
}

// replicate introduces two nodes of a Cluster, and makes the first a replica of the second.
func replicate(t *testing.T, replica, master *redistest.Server) {
	do(t, "CLUSTER MEET "+strings.Replace(master.Addr(), ":", " ", 1), replica)
	id := master.Client().ClusterMyID(t.Context()).Val()
	require.EventuallyWithT(t, func(c *assert.CollectT) {
		assert.Contains(c, replica.Client().ClusterNodes(t.Context()).Val(), id)
	}, patience, poll)
	do(t, "CLUSTER REPLICATE "+id, replica)
}

// lookOnce reads a Cluster's only shard, and omits the second look.
func lookOnce(t *testing.T, url string) (*shard, target) {
	seed, err := parseAddress(url)
	require.NoError(t, err)
	d, err := askSeeds(seed)
	require.NoError(t, err)
	require.Len(t, d.shards, 1)

	for _, s := range d.shards[0].servers() {
		s.visit(t.Context(), seed)
	}
	return d.shards[0], seed
}

func TestClusterWithoutMasterauth(t *testing.T) {
	t.Parallel()
	master, replica, url := startWithoutMasterauth(t)

	r := check(t, url).expect(t, 1, "FAIL replicas")
	assert.Equal(t, []string{replica.Addr()}, r.worstAddrs())
	assert.Contains(t, r.output, "CONFIG SET masterauth")

	// A healthy replica also connects late, after its start or a failover.
	sh, seed := lookOnce(t, url)
	do(t, "CONFIG SET masterauth "+secret, master, replica)
	await(t, url, 0)

	start := time.Now()
	assert.False(t, sh.staysUnreplicated(t.Context(), seed))
	assert.GreaterOrEqual(t, time.Since(start), settleTime)
}

// The seed can still list a replica under its previous master.
func TestReplicaThatHasMovedIsNoFailure(t *testing.T) {
	t.Parallel()
	_, replica, url := startWithoutMasterauth(t)
	sh, seed := lookOnce(t, url)

	replicate(t, replica, redistest.Start(t, "cluster-enabled yes"))
	assert.False(t, sh.staysUnreplicated(t.Context(), seed))
}

func TestOutagesOfACluster(t *testing.T) {
	t.Parallel()
	c := startCluster(t)
	seed, old := c.Masters()[0].Addr(), c.Masters()[1]
	key := c.Key(old, "key")

	old.Kill()
	promoted := c.AwaitOwner(key, old)
	r := await(t, seed, 0, "unknown unchecked")
	assert.Contains(t, r.output, "marked as down")

	promoted.Kill()
	r = await(t, seed, 1, "unknown unchecked", "FAIL master")
	assert.Equal(t, []string{promoted.Addr()}, r.worstAddrs())
}

func TestSilentServers(t *testing.T) {
	t.Parallel()
	s := redistest.Start(t)
	s.Pause()

	// One after another, these addresses would take over 30 s.
	check(t, s.Addr()+"?read_timeout=1h"+strings.Repeat("&addr="+s.Addr(), 7)).expectError(t, "does not reply")
}

// If a user accepted the settings of a server that is only full, later checks would ignore them on all servers.
func TestFullReplicaGetsNoAdviceToAccept(t *testing.T) {
	t.Parallel()
	s, url := startSentinel(t)
	do(t, "CONFIG SET maxclients 1", s.Replicas()[0])

	r := check(t, url)
	assert.Equal(t, exitUnsafe, r.status)
	assert.Contains(t, r.output, "maxclients")
	assert.NotContains(t, r.output, "-accept")
}
