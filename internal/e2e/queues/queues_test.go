package queues_test

import (
	"os"
	"regexp"
	"strings"
	"sync"
	"testing"
	"time"

	"github.com/stretchr/testify/assert"
	"github.com/stretchr/testify/require"

	"github.com/reqlock/reqlock/middleware/once"
	"github.com/reqlock/reqlock/middleware/redsynclock"
)

func TestEachPaidInvoiceGetsOneCreditAndOneMail(t *testing.T) {
	t.Parallel()
	server := startRedis(t)
	s := startService(t, server, server)
	var provider sync.WaitGroup
	t.Cleanup(provider.Wait)

	// Each invoice has duplicate events.
	s.pay(1, 2, 3, 4, 5)
	s.awaitIdle()

	// A pod dies between its commit and its response.
	require.Error(t, s.post(s.pods[0].url+"/crash", "paid6", 6))
	require.Equal(t, -1, s.pods[0].ExitCode())
	require.Equal(t, 6, s.credits())
	provider.Go(func() { s.pay(6, 7, 8) })
	s.pods[0].start()

	// A pod gets SIGTERM during a send.
	release := s.mail.hold()
	provider.Go(func() { s.pay(9, 10, 11, 12) })
	sender := s.awaitSend(9)
	sender.Terminate()
	sender.WaitFor("Waiting for all workers to finish")
	release()
	require.Zero(t, sender.ExitCode())
	sender.start()
	for invoice := 6; invoice <= 12; invoice++ {
		s.awaitSend(invoice)
	}

	// Redis is down for 5 s, during three sends and three payments.
	release = s.mail.hold()
	s.pay(13, 14, 15)
	for invoice := 13; invoice <= 15; invoice++ {
		s.awaitSend(invoice)
	}
	server.Kill()
	provider.Go(func() { s.pay(16, 17, 18) })
	release()
	time.Sleep(5 * time.Second)
	server.Restart()
	provider.Wait()

	// The outage has kept asynq from acknowledging the three sends, so asynq delivers them again.
	s.pods[0].Terminate()
	require.Zero(t, s.pods[0].ExitCode())
	s.startAndRecover(s.pods[0])
	s.awaitIdle()

	assert.Equal(t, 18, s.credits())
	s.assertOneMailEach(18)
	assert.Empty(t, s.deadLetters())
}

func TestInvoiceIsSentIfTheQueueWasDownAtItsCommit(t *testing.T) {
	t.Parallel()
	s := startService(t, startRedis(t), startRedis(t))

	s.queue.Kill()
	s.pay(1)
	require.Eventually(t, func() bool {
		return strings.Contains(s.pods[0].Output()+s.pods[1].Output(), "a message stays in the outbox")
	}, patience, 100*time.Millisecond)

	s.queue.Restart()
	s.awaitIdle()
	assert.Equal(t, 1, s.credits())
	s.assertOneMailEach(1)
}

func TestKillDuringASendLeavesADeadLetter(t *testing.T) {
	t.Parallel()
	server := startRedis(t)
	s := startService(t, server, server)

	release := s.mail.hold()
	s.pay(1)
	sender := s.awaitSend(1)
	sender.Kill()
	release()
	s.startAndRecover(sender)
	s.awaitIdle()

	dead := s.deadLetters()
	require.Len(t, dead, 1)
	assert.Equal(t, invoiceID(1), string(dead[0].Payload))
	assert.Contains(t, dead[0].LastErr, once.ErrOutcomeUnknown.Error())
	assert.Less(t, dead[0].Retried, dead[0].MaxRetry)
	s.assertOneMailEach(1)

	// The operator finds that the mail has not arrived, and repairs the record.
	locks, err := redsynclock.New(server.Client())
	require.NoError(t, err)
	defer locks.Close()
	runner, err := once.New(locks, "invoices", 7*24*time.Hour)
	require.NoError(t, err)
	require.NoError(t, runner.AllowRetry(t.Context(), invoiceID(1)))
	require.NoError(t, s.inspector.RunTask("default", dead[0].ID))
	s.awaitIdle()
	assert.Equal(t, 2, s.mail.counts()[invoiceID(1)])
	assert.Empty(t, s.deadLetters())
}

func TestShutdownWaitsForASendThatAsynqHasAbandoned(t *testing.T) {
	t.Parallel()
	server := startRedis(t)
	s := startService(t, server, server)

	release := s.mail.hold()
	s.enqueue(invoiceID(1))
	sender := s.awaitSend(1)
	sender.Terminate()
	sender.WaitFor("Exiting") // asynq's Shutdown returns.
	select {
	case <-sender.Exited():
		t.Fatal("the pod has exited during a send")
	case <-time.After(time.Second):
	}

	release()
	assert.Zero(t, sender.ExitCode())
	s.awaitIdle()
	s.assertOneMailEach(1)
	assert.Empty(t, s.deadLetters())
}

func TestInvoiceThatIsQueuedTwiceIsSentOnce(t *testing.T) {
	t.Parallel()
	server := startRedis(t)
	s := startService(t, server, server)

	s.mail.fail(2) // A failed send must be repeated.
	for invoice := 1; invoice <= 10; invoice++ {
		s.enqueue(invoiceID(invoice))
		s.enqueue(invoiceID(invoice))
	}
	s.awaitIdle()

	s.assertOneMailEach(10)
	assert.Empty(t, s.deadLetters())
}

func TestMessageWithoutAnInvoiceIsNotRetried(t *testing.T) {
	t.Parallel()
	server := startRedis(t)
	s := startService(t, server, server)

	s.enqueue("")
	s.awaitIdle()

	dead := s.deadLetters()
	require.Len(t, dead, 1)
	assert.Zero(t, dead[0].Retried)
	assert.Empty(t, s.mail.counts())
}

// TestDocs accepts any copy of a sample, and this shutdown has a second one.
func TestPodsUseTheShutdownOfTheManual(t *testing.T) {
	page, err := os.ReadFile("../../../docs/operation/deployment.md")
	require.NoError(t, err)
	source, err := os.ReadFile("docs_test.go")
	require.NoError(t, err)

	sample := regexp.MustCompile("(?s)```go\n(.*?)```").FindSubmatch(page)[1]
	assert.Contains(t, string(source), string(sample))
}
