package redisconn_test

import (
	"sync"
	"testing"
	"testing/synctest"
	"time"

	"github.com/redis/go-redis/v9"
	"github.com/stretchr/testify/assert"
	"github.com/stretchr/testify/require"

	"github.com/reqlock/reqlock/internal/redis/redisconn"
	"github.com/reqlock/reqlock/internal/testkit/bubble"
)

func openEndpoint(t *testing.T, o *redis.Options) *redisconn.Endpoint {
	e := redisconn.FromOptions(o, redisconn.DefaultTimeout, redis.NewClient)
	t.Cleanup(func() { assert.NoError(t, e.Close()) })
	return e
}

// setOnNewConnection dials, and sets "key".
func setOnNewConnection(t *testing.T, e *redisconn.Endpoint) error {
	return e.NewClient(1).Set(t.Context(), "key", "", 0).Err()
}

// finishDialLate lets a dial of e time out on link, and then succeed.
func finishDialLate(t *testing.T, e *redisconn.Endpoint, link *bubble.Link) {
	link.DelayDials(time.Second)
	require.Error(t, setOnNewConnection(t, e))
	time.Sleep(time.Second)
}

func TestLateConnectionToAFormerMasterReplacesNoDialThatEndsInTime(t *testing.T) {
	bubble.Test(t, func(t *testing.T) {
		former, promoted := bubble.NewStore(t, bubble.Single), bubble.NewStore(t, bubble.Single)
		toFormer, toPromoted := former.NewLink(), promoted.NewLink()
		name := bubble.NewName(toFormer)
		e := openEndpoint(t, name.Options())
		finishDialLate(t, e, toFormer)
		require.Equal(t, 1, toFormer.Sockets())

		name.MoveTo(toPromoted)
		toPromoted.DelayDials(400 * time.Millisecond)
		require.NoError(t, setOnNewConnection(t, e))
		assert.Empty(t, former.Servers[0].Keys())

		// The dial that has ended in time has also closed the late connection.
		toPromoted.Silence()
		assert.Error(t, setOnNewConnection(t, e))
		assert.Zero(t, toFormer.Sockets())
	})
}

func TestLateConnectionReplacesADialThatTimesOutExceptWithSentinel(t *testing.T) {
	for name, c := range map[string]struct {
		addr     string
		replaces bool
	}{
		"single server": {"redis.test:6379", true},
		"Sentinel":      {"FailoverClient", false},
	} {
		t.Run(name, func(t *testing.T) {
			bubble.Test(t, func(t *testing.T) {
				link := bubble.NewStore(t, bubble.Single).NewLink()
				o := link.Options()
				o.Addr = c.addr
				e := openEndpoint(t, o)
				finishDialLate(t, e, link)

				err := setOnNewConnection(t, e)
				assert.Equal(t, c.replaces, err == nil, err)
			})
		})
	}
}

func TestLateConnectionIsClosedAfterFiveSecondsWithoutASuccessfulDial(t *testing.T) {
	for outage, sockets := range map[time.Duration]int{5 * time.Second: 2, 5*time.Second + time.Millisecond: 0} {
		t.Run(outage.String(), func(t *testing.T) {
			bubble.Test(t, func(t *testing.T) {
				link := bubble.NewStore(t, bubble.Single).NewLink()
				e := openEndpoint(t, link.Options())
				require.NoError(t, setOnNewConnection(t, e))
				link.Cut()
				time.Sleep(time.Hour) // Idle time after a successful dial is no outage.

				link.Silence()
				time.AfterFunc(outage, link.Resume)
				require.Error(t, setOnNewConnection(t, e))

				// Only these two dials are still running when the outage ends. Closing only the slower
				// one would favour a former master.
				time.Sleep(3 * time.Second)
				require.Error(t, setOnNewConnection(t, e))
				link.DelayDials(1200 * time.Millisecond)
				require.Error(t, setOnNewConnection(t, e))
				time.Sleep(time.Second)
				assert.Equal(t, sockets, link.Sockets())
			})
		})
	}
}

func TestFailedDialThatIsNotRepeatedStartsNoOutage(t *testing.T) {
	bubble.Test(t, func(t *testing.T) {
		link := bubble.NewStore(t, bubble.Single).NewLink()
		e := openEndpoint(t, link.Options())
		link.Refuse()
		require.Error(t, setOnNewConnection(t, e))
		link.Resume()
		time.Sleep(5*time.Second + time.Millisecond)

		finishDialLate(t, e, link)
		assert.NoError(t, setOnNewConnection(t, e))
	})
}

func TestQuickFailuresThatAreRepeatedCountAsAnOutage(t *testing.T) {
	bubble.Test(t, func(t *testing.T) {
		link := bubble.NewStore(t, bubble.Single).NewLink()
		e := openEndpoint(t, link.Options())
		link.Refuse()
		for range 2 {
			require.Error(t, setOnNewConnection(t, e))
			time.Sleep(4 * time.Second)
		}
		link.Resume()

		finishDialLate(t, e, link)
		assert.Zero(t, link.Sockets())
	})
}

// With a long timeout, more than five seconds pass between the dials of an outage.
func TestDialThatIsStillRunningContinuesAnOutage(t *testing.T) {
	bubble.Test(t, func(t *testing.T) {
		link := bubble.NewStore(t, bubble.Single).NewLink()
		e := redisconn.FromOptions(link.Options(), 6*time.Second, redis.NewClient)
		defer e.Close()
		link.DelayDials(8 * time.Second)

		require.Error(t, setOnNewConnection(t, e))
		assert.Error(t, setOnNewConnection(t, e), "the first dial has ended late")
	})
}

func TestUnusedLateConnectionIsClosed(t *testing.T) {
	for name, end := range map[string]func(*redisconn.Endpoint){
		"after five seconds": func(*redisconn.Endpoint) { time.Sleep(5 * time.Second) },
		"by Close":           func(e *redisconn.Endpoint) { _ = e.Close() },
	} {
		t.Run(name, func(t *testing.T) {
			bubble.Test(t, func(t *testing.T) {
				link := bubble.NewStore(t, bubble.Single).NewLink()
				e := openEndpoint(t, link.Options())
				finishDialLate(t, e, link)
				require.Equal(t, 1, link.Sockets())

				end(e)
				synctest.Wait()
				assert.Zero(t, link.Sockets())
			})
		})
	}
}

func TestFewDialsContinueAfterTheirTimeout(t *testing.T) {
	bubble.Test(t, func(t *testing.T) {
		link := bubble.NewStore(t, bubble.Single).NewLink()
		e := openEndpoint(t, link.Options())

		link.Silence()
		var all sync.WaitGroup
		for range 100 {
			all.Go(func() { assert.Error(t, setOnNewConnection(t, e)) })
		}
		all.Wait()

		synctest.Wait()
		assert.Equal(t, 32, link.Sockets())
	})
}
