// Package redistest runs real redis-servers for tests and benchmarks.
//
// [Start] starts one on a free port of the loopback interface, with its files
// in the test's temporary directory, and stops it when the test ends:
//
//	srv := redistest.Start(t, "maxmemory 5mb")
//	rdb := redis.NewClient(&redis.Options{Addr: srv.Addr()}) // under test
//	defer rdb.Close()
//	…
//	require.Empty(t, srv.Keys("*"))
//
// The server can be paused, killed and restarted. [Server.Monitor] records the commands that it
// runs, and marks those that scripts call. [Server.Commands] counts commands cheaply. A [Proxy]
// between client and server can delay or drop data, and refuse or reset connections. A [Dialer]
// makes new dials hang.
//
// [StartSentinel], [StartCluster] and [StartMasters] start production topologies: replicas with
// sentinels, shards, and independent masters. Each node is a [Server], so a test can kill a master
// and wait for the next one.
//
// The environment variable REDIS_SERVER selects another server binary. If the
// binary is missing, [testkit.Missing] ends the test. The package needs Unix.
package redistest
