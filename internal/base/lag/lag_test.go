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

func TestWaitGrowsByItsLag(t *testing.T) {
	const timeout, ms = 500 * time.Millisecond, time.Millisecond
	for name, c := range map[string]struct {
		late       map[int]time.Duration // by step
		want       time.Duration
		overloaded bool
	}{
		"no lag":                 {want: timeout},
		"one pause":              {late: map[int]time.Duration{0: 1000 * ms}, want: 1500 * ms},
		"throttled":              {late: map[int]time.Duration{1: 80 * ms, 2: 80 * ms, 5: 80 * ms}, want: 740 * ms},
		"pause in the last step": {late: map[int]time.Duration{9: 1000 * ms}, want: 1500*ms + readTime},
		"lag beyond the limit":   {late: map[int]time.Duration{0: 1600 * ms, 1: 1600 * ms}, want: timeout + MaxExtension, overloaded: true},
		"pause beyond the limit": {late: map[int]time.Duration{0: 5000 * ms}, want: 5050*ms + readTime, overloaded: true},
	} {
		t.Run(name, func(t *testing.T) {
			var b budget
			step := b.start(timeout)
			start := b.due.Add(-step)
			now := start
			for i := 0; step > 0; i++ {
				now = now.Add(step + c.late[i])
				step = b.next(now)
			}
			require.Equal(t, c.want, now.Sub(start))
			require.Equal(t, c.overloaded, b.left > 0)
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

func TestConnReadsAReplyThatArrivedDuringAPause(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		client, server := net.Pipe()
		conn := NewConn(client)
		require.NoError(t, conn.SetReadDeadline(time.Now().Add(time.Second)))
		go func() { _, _ = server.Write([]byte("x")) }()
		time.Sleep(time.Minute)
		_, err := io.ReadFull(conn, make([]byte, 1))
		require.NoError(t, err)
	})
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
