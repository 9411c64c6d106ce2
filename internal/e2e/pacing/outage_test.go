// The race detector makes miniredis several times slower, and these tests then take ten minutes.
// The tests of package pace cover an outage with the race detector.

//go:build full && !race && !premerge

package pacing

import (
	"testing"
	"time"

	"github.com/stretchr/testify/assert"

	"github.com/reqlock/reqlock/internal/testkit"
)

func TestStallOfRedisDoesNotSendTheQueue(t *testing.T) {
	r := measure(t, target{gemini, false}, trueLimit, load{users: 0.3, workers: testkit.Size(300, 1000), queued: true, outage: 2 * time.Second})
	assert.GreaterOrEqual(t, r.answered, 99.0)
	assert.Zero(t, r.failedJobCalls)
}

func TestMarkedUsersAreAnsweredThroughAnOutageOfRedis(t *testing.T) {
	r := measure(t, target{qwen, false}, trueLimit, load{users: 0.3, usersQueued: true, workers: 50, queued: true, outage: time.Minute})
	assert.GreaterOrEqual(t, r.answeredInOutage, 95.0)
}

func TestUsersAreAnsweredThroughAnOutageOfRedis(t *testing.T) {
	for _, tg := range testkit.Size([]target{{gemini, false}}, targets()) {
		t.Run(tg.String(), func(t *testing.T) {
			r := measure(t, tg, trueLimit, load{users: 0.3, workers: 50, queued: true, outage: time.Minute})
			t.Logf("%.1f %% of the users who arrived during the outage were answered", r.answeredInOutage)
			assert.GreaterOrEqual(t, r.answered, 95.0)
			assert.GreaterOrEqual(t, r.answeredInOutage, 95.0)
		})
	}
}
