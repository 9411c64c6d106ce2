package guides_test

import (
	"context"
	"fmt"
	"net/http"
	"sync"
	"testing"

	"github.com/stretchr/testify/assert"
	"github.com/stretchr/testify/require"

	"github.com/reqlock/reqlock/internal/e2e/chromium"
	"github.com/reqlock/reqlock/internal/testkit/pgtest"
)

// A fault hits the first pod while each order of a service has one call on its way to the provider.
type fault struct {
	name    string
	card    string // card of the first click; the provider also declines the refunds of "declined"
	refunds int    // refunds that an order has in the end
	inject  func(*testing.T, *faultyService)
	end     func(*testing.T, *faultyService) // optional step after all reactions
}

var faults = []fault{
	{name: "the pod is killed before the call", card: "good", inject: func(_ *testing.T, s *faultyService) {
		s.pods[0].Kill()
	}},
	{name: "the pod is killed during the call", card: "good", refunds: 1, inject: func(t *testing.T, s *faultyService) {
		s.background.Go(func() { s.calls.deliver() })
		waitUntil(t, func() bool { return s.posts() == len(reactions)+len(s.calls) })
		s.pods[0].Kill()
	}},
	{name: "the pod is killed after the call", card: "good", refunds: 1, inject: killBeforeTheCommit},
	{name: "the reply is lost", card: "good", refunds: 1, inject: func(_ *testing.T, s *faultyService) {
		s.calls.deliver().replyWith(lost)
	}},
	{name: "the card is declined", card: "declined", inject: func(_ *testing.T, s *faultyService) {
		s.calls.deliver().reply()
	}},
	{name: "the reply with the decline is lost", card: "declined", inject: func(_ *testing.T, s *faultyService) {
		s.calls.deliver().replyWith(lost)
	}},
	{name: "the gateway sends 504", card: "good", refunds: 1, inject: func(_ *testing.T, s *faultyService) {
		s.timeOut()
		s.background.Go(func() { s.calls.deliver().reply() })
	}},
	{name: "the pod is paused, and its call arrives late", card: "good", refunds: 1, inject: func(_ *testing.T, s *faultyService) {
		s.pods[0].Pause()
		s.timeOut()
	}, end: func(t *testing.T, s *faultyService) {
		s.calls.deliver().reply()
		s.pods[0].Resume()
		s.pods[0].Terminate()
		assert.Zero(t, s.pods[0].ExitCode())
	}},
}

func killBeforeTheCommit(t *testing.T, s *faultyService) {
	s.calls.deliver()
	blocker, err := s.pool.Begin(t.Context())
	require.NoError(t, err)
	defer blocker.Rollback(t.Context())
	_, err = blocker.Exec(t.Context(), "LOCK orders, reqlock_records IN EXCLUSIVE MODE")
	require.NoError(t, err)
	s.calls.reply()
	const blocked = "pg_stat_activity WHERE datname = current_database() AND wait_event = 'relation'"
	waitUntil(t, func() bool { return s.count(t, blocked+" AND query LIKE 'UPDATE orders%'") >= 4 }) // the pool's default size
	s.pods[0].Kill()
	pgtest.Exec(t, s.db, "SELECT pg_terminate_backend(pid) FROM "+blocked)
}

// A reaction follows a fault. react returns the results that the users see, in the order of their clicks.
type reaction struct {
	name      string
	inBrowser bool
	outage    int // status with which the gateway rejects the first client's retries until endOutage, or 0
	react     func(*testing.T, *order) []string
}

var reactions = []reaction{
	{name: "the client retries", react: func(t *testing.T, o *order) []string {
		return []string{o.form.result(t)}
	}},
	{name: "the user clicks again", outage: http.StatusBadGateway, react: func(t *testing.T, o *order) []string {
		o.form.result(t) // The client gives up.
		o.endOutage()
		o.form.click(t, "good")
		return []string{o.form.result(t)}
	}},
	{name: "the user reloads", inBrowser: true, outage: http.StatusServiceUnavailable, react: func(t *testing.T, o *order) []string {
		o.form.(page).reload(t)
		o.endOutage()
		o.form.click(t, "good")
		return []string{o.form.result(t)}
	}},
	{name: "the user uses a second tab", outage: http.StatusServiceUnavailable, react: overtakeAs("ann")},
	{name: "another user pays", outage: http.StatusServiceUnavailable, react: overtakeAs("bob")},
}

// overtakeAs uses a second client with another card, before the retries of the first client arrive.
func overtakeAs(user string) func(*testing.T, *order) []string {
	return func(t *testing.T, o *order) []string {
		second := o.service.newClient(user, "http://"+o.service.pods[1].addr+"/orders/"+o.route())
		second.click(t, "second")
		result := second.result(t)
		o.endOutage()
		return []string{o.form.result(t), result}
	}
}

// TestLedger crosses each fault with each reaction, for a payment and for a refund, and counts the effects
// at the provider. Most cases wait for a lease to end, so all of them run concurrently.
func TestLedger(t *testing.T) {
	chromium.Parallel(t)
	postgres := pgtest.Start(t)
	services := make([]*faultyService, len(faults))
	for i, f := range faults {
		db := fmt.Sprint("fault", i)
		pgtest.Exec(t, postgres.URL("postgres"), "CREATE DATABASE "+db)
		services[i] = startFaultyService(t, postgres.URL(db), f)
	}
	browser := chromium.Tab(t)
	var running sync.WaitGroup
	for _, s := range services {
		running.Go(func() { t.Run(s.fault.name, func(t *testing.T) { s.run(t, browser) }) })
	}
	running.Wait()
}

func (s *faultyService) run(t *testing.T, browser context.Context) {
	s.openForms(t, browser)
	s.calls = s.hold(t, len(s.orders), func() {
		for _, o := range s.orders {
			o.form.click(t, s.fault.card)
		}
	})
	s.fault.inject(t, s)
	for _, o := range s.orders {
		s.background.Go(func() { t.Run(o.name(), o.react) })
	}
	s.background.Wait()
	if s.fault.end != nil {
		s.fault.end(t, s)
	}
	for _, o := range s.orders {
		if o.action == "pay" {
			assert.Equal(t, 1, len(s.ledger(t, "charges", o.id)), "charges for %s", o.name())
		} else {
			assert.Equal(t, s.fault.refunds, len(s.ledger(t, "refunds", o.id)), "refunds for %s", o.name())
		}
	}
}

// react runs the reaction, and then makes one more attempt with a good card.
func (o *order) react(t *testing.T) {
	s := o.service
	results := o.reaction.react(t, o)
	if o.action == "refund" {
		assert.NotContains(t, results, "network")
		s.pods[1].postUntil(t, o.route(), "last", "", http.StatusAccepted, http.StatusPaymentRequired, http.StatusConflict)
		return
	}
	o.checkPayers(t, results)
	s.pods[1].postUntil(t, o.route(), "last", "last", http.StatusCreated, http.StatusGone)
	assert.Equal(t, 1, s.count(t, "orders WHERE paid_by IS NOT NULL AND id = '"+o.id+"'"))
}

// checkPayers checks that a good card leads to a paid order, and that only the charged payer sees "Paid.".
func (o *order) checkPayers(t *testing.T, results []string) {
	const paid, alreadyPaid, declined = "Paid.", "already paid", "the card was declined"
	isDeclined, retries := o.service.fault.card == "declined", o.reaction.outage == 0
	switch {
	case retries && isDeclined:
		assert.Equal(t, []string{declined}, results)
	case len(results) == 2 && isDeclined:
		assert.Contains(t, []string{declined, alreadyPaid}, results[0])
		assert.Equal(t, paid, results[1])
	case len(results) == 2:
		assert.Equal(t, []string{paid, alreadyPaid}, results)
	case o.reaction.inBrowser && !isDeclined: // The reload has lost the Idempotency-Key.
		assert.Equal(t, []string{alreadyPaid}, results)
	default:
		assert.Equal(t, []string{paid}, results)
	}
}
