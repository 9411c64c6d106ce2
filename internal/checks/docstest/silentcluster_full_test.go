// Seven pods and six servers must complete a failover before a lease expires, so other tests must not take the CPU.

//go:build full && !crowded && !premerge

package docstest_test

import (
	"testing"

	"github.com/redis/go-redis/v9"

	"github.com/reqlock/reqlock/internal/testkit/redistest"
)

func TestClusterSampleSurvivesASilentMaster(t *testing.T) {
	t.Parallel()

	topology := redistest.StartCluster(t, "cluster-require-full-coverage no")
	master := topology.Masters()[0]
	marker := topology.Key(master, "marker")

	var dialer redistest.Dialer
	_, sample := sampleOptions(t)
	connect := func() redis.UniversalClient {
		return topology.Client(func(o *redis.ClusterOptions) {
			*o = *sample
			o.Addrs = topology.Addrs()
			o.Dialer = dialer.Dial
		})
	}
	// go-redis loads the slot map from a random node, so only some pods choose the silent one.
	pods := startPaymentPods(t, redisLockers(t, 6, connect))
	awaitReplicas(t, master, marker, 1)

	dialer.Silence(master.Addr())
	master.Pause()
	pods.sendPaymentsDuringOutage()
	topology.AwaitOwner(marker, master)

	pods.assertNewPaymentsSucceed(recoveryLimit)
	pods.assertRunningPaymentsSucceed()
}
