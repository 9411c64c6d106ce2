package lag

import (
	"context"
	"io"
	"net"
	"os"
	"testing"
	"testing/synctest"
	"time"

	"github.com/stretchr/testify/require"
	"go.uber.org/goleak"
)

func TestMain(m *testing.M) { goleak.VerifyTestMain(m) }

const timeout, ms = 500 * time.Millisecond, time.Millisecond

// late makes the steps of c end late. The keys are the numbers of the steps. It returns when c is done.
func late(c *Context, delays map[int]time.Duration) {
	for step := 0; c.Err() == nil; step++ {
		c.timer.mu.Lock()
		d := time.Until(c.timer.budget.due) + delays[step]
		c.timer.timer.Reset(d)
		c.timer.mu.Unlock()
		synctest.Sleep(d)
	}
}

// everyStep returns the delays of a process whose goroutines wait d for a processor.
func everyStep(d time.Duration) map[int]time.Duration {
	delays := make(map[int]time.Duration)
	for step := range steps + 1 {
		delays[step] = d
	}
	return delays
}

func TestWaitGrowsByItsLag(t *testing.T) {
	for name, c := range map[string]struct {
		late map[int]time.Duration
		want time.Duration
		err  error
	}{
		"no lag":                 {nil, timeout, context.DeadlineExceeded},
		"one pause":              {map[int]time.Duration{0: 1000 * ms}, 1500 * ms, context.DeadlineExceeded},
		"the longest pause":      {map[int]time.Duration{0: MaxExtension}, timeout + MaxExtension, context.DeadlineExceeded},
		"throttled":              {map[int]time.Duration{1: 80 * ms, 2: 80 * ms, 5: 80 * ms}, 740 * ms, context.DeadlineExceeded},
		"pause in the last step": {map[int]time.Duration{9: 1000 * ms}, 1500*ms + readTime, context.DeadlineExceeded},
		"busy":                   {everyStep(400 * ms), 9 * 450 * ms, context.DeadlineExceeded},
		"congested":              {everyStep(1000 * ms), 5 * 1050 * ms, ErrOverloaded},
		"pause beyond the limit": {map[int]time.Duration{0: 5000 * ms}, 5050*ms + readTime, ErrOverloaded},
	} {
		t.Run(name, func(t *testing.T) {
			synctest.Test(t, func(t *testing.T) {
				start, ctx := time.Now(), new(Pool).Get(timeout)
				late(ctx, c.late)
				require.Equal(t, c.want, time.Since(start))
				require.Equal(t, c.err, ctx.Err())
			})
		})
	}
}

func TestContextWithoutLagIsAnOrdinaryTimeout(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		start := time.Now()
		ctx, cancel := WithTimeout(t.Context(), time.Second)
		defer cancel()
		child, cancelChild := context.WithCancel(ctx)
		defer cancelChild()

		time.Sleep(333 * time.Millisecond)
		deadline, _ := child.Deadline()
		require.Equal(t, start.Add(time.Second), deadline)

		<-child.Done()
		require.Equal(t, time.Second, time.Since(start))
		require.Equal(t, context.DeadlineExceeded, child.Err())
		require.Equal(t, context.DeadlineExceeded, context.Cause(ctx))

		ctx, cancel = WithTimeout(t.Context(), time.Second)
		cancel()
		require.Equal(t, context.Canceled, ctx.Err())
	})
}

// A pausedConn imitates a process that is paused in each read. The runtime then reports the deadline,
// although data can have arrived.
type pausedConn struct {
	net.Conn
	pauses []time.Duration
}

func (c *pausedConn) Read(p []byte) (int, error) {
	if len(c.pauses) > 0 {
		time.Sleep(c.pauses[0])
		c.pauses = c.pauses[1:]
	}
	return c.Conn.Read(p)
}

func TestConnReadsAReplyThatArrivedDuringAPause(t *testing.T) {
	for name, pauses := range map[string][]time.Duration{
		"one pause":                      {time.Minute},
		"another pause in the last step": {time.Minute, time.Minute},
	} {
		t.Run(name, func(t *testing.T) {
			synctest.Test(t, func(t *testing.T) {
				client, server := net.Pipe()
				defer server.Close()
				conn := NewConn(&pausedConn{client, pauses})
				require.NoError(t, conn.SetReadDeadline(time.Now().Add(time.Second)))

				go func() { _, _ = server.Write([]byte("x")) }()
				_, err := io.ReadFull(conn, make([]byte, 1))
				require.NoError(t, err)
			})
		})
	}
}

func TestConnWithoutLagKeepsItsDeadlines(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		client, _ := net.Pipe()
		conn := NewConn(client)
		for _, transfer := range []func([]byte) (int, error){conn.Read, conn.Write} {
			deadline := time.Now().Add(time.Second)
			require.NoError(t, conn.SetDeadline(deadline))
			_, err := transfer(make([]byte, 1))
			require.ErrorIs(t, err, os.ErrDeadlineExceeded)
			require.WithinDuration(t, deadline, time.Now(), lastRead)
		}
	})
}
