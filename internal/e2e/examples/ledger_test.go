//go:build !premerge

package examples_test

import (
	"context"
	"fmt"
	"net/http"
	"os/exec"
	"slices"
	"sync"
	"testing"

	"github.com/stretchr/testify/assert"
	"github.com/stretchr/testify/require"

	"github.com/reqlock/reqlock/internal/e2e/chromium"
	"github.com/reqlock/reqlock/internal/testkit"
	"github.com/reqlock/reqlock/internal/testkit/pgtest"
)

// A fault hits the first pod while each order of a service has one call on its way to the provider.
type fault struct {
	name   string
	card   string  // card of the first click; if it is "declined", the provider also declines the refunds
	unpaid outcome // what that card gets if it does not pay immediately
	inject func(*testing.T, *faultyService)
	end    func(*testing.T, *faultyService) // optional step after all reactions
}

var faults = []fault{
	{name: "the pod is killed before the call", card: "good", inject: func(_ *testing.T, s *faultyService) {
		s.pods[0].Kill()
	}},
	{name: "the pod is killed during the call", card: "good", inject: func(t *testing.T, s *faultyService) {
		s.background.Go(func() { s.calls.deliver() })
		earlier := len(s.orders) + len(reactions) // all intents, and the charges of the paid orders
		waitUntil(t, func() bool { return s.posts() == earlier+len(s.calls) })
		s.pods[0].Kill()
	}},
	{name: "the pod is killed after the call", card: "good", inject: killBeforeTheCommit},
	{name: "the reply is lost", card: "good", inject: loseReplies},
	{name: "the card is declined", card: "declined", unpaid: declined, inject: passReplies},
	{name: "the reply with the decline is lost", card: "declined", unpaid: declined, inject: loseReplies},
	{name: "the token is invalid", card: "invalid", unpaid: declined, inject: passReplies},
	{name: "the reply is lost, and the challenge is abandoned", card: "threeDSecure", unpaid: challenged, inject: loseReplies},
	{name: "the bank declines later", card: "slow-declined", unpaid: processing, inject: passReplies},
	{name: "the bank accepts later, and the reply is lost", card: "slow", unpaid: processing, inject: func(t *testing.T, s *faultyService) {
		s.webhooksTo.Store(&s.pods[0])
		loseReplies(t, s)
	}},
	{name: "the provider stores a 500", card: "error", inject: passReplies},
	{name: "the provider sends 500 after its work", card: "good", inject: func(_ *testing.T, s *faultyService) {
		s.webhooksTo.Store(&s.pods[0])
		s.calls.deliver().fail(http.StatusInternalServerError, "")
	}},
	{name: "the gateway sends 504", card: "good", inject: func(t *testing.T, s *faultyService) {
		s.timeOut()
		s.background.Go(func() { passReplies(t, s) })
	}},
	{name: "the pod is paused, and its call arrives late", card: "good", inject: func(_ *testing.T, s *faultyService) {
		s.pods[0].Pause()
		s.timeOut()
	}, end: func(t *testing.T, s *faultyService) {
		passReplies(t, s)
		s.pods[0].Resume()
		s.pods[0].Terminate()
		assert.Zero(t, s.pods[0].ExitCode())
	}},
}

func (f fault) declinesRefunds() bool { return f.card == "declined" }

func passReplies(_ *testing.T, s *faultyService) { s.calls.deliver().reply() }
func loseReplies(_ *testing.T, s *faultyService) { s.calls.deliver().loseReply() }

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

// A reaction follows a fault. react returns what the users see in the end, by the card of their click.
type reaction struct {
	name      string
	inBrowser bool // whether a payment uses the page
	outage    int  // status with which the gateway rejects the first client's retries until endOutage, or 0
	react     func(*testing.T, *order) outcomes
}

var reactions = []reaction{
	{name: "the client retries", react: func(t *testing.T, o *order) outcomes {
		return outcomes{o.service.fault.card: o.form.result(t)}
	}},
	{name: "the user clicks again", outage: http.StatusBadGateway, react: func(t *testing.T, o *order) outcomes {
		o.form.result(t) // The client gives up.
		o.endOutage()
		o.form.click(t, "good")
		return outcomes{"good": o.form.result(t)}
	}},
	{name: "the user reloads", inBrowser: true, outage: http.StatusServiceUnavailable, react: func(t *testing.T, o *order) outcomes {
		o.form.reload(t)
		o.endOutage()
		o.form.click(t, "good")
		return outcomes{"good": o.form.result(t)}
	}},
	{name: "the user uses a second tab", outage: http.StatusServiceUnavailable, react: overtakeAs("ann")},
	{name: "another user pays", outage: http.StatusServiceUnavailable, react: overtakeAs("bob")},
}

// overtakeAs uses a second client with another card, before the retries of the first client arrive.
func overtakeAs(user string) func(*testing.T, *order) outcomes {
	return func(t *testing.T, o *order) outcomes {
		second := o.service.newClient(user, "http://"+o.service.pods[1].addr+"/orders/"+o.route())
		second.click(t, "second")
		result := second.result(t)
		o.endOutage()
		return outcomes{o.service.fault.card: o.form.result(t), "second": result}
	}
}

// TestLedger crosses each fault with each reaction, for a payment and for a refund, and counts the effects
// at the provider. No order may be charged or refunded twice, be paid without a charge, or stay blocked.
// Many cases wait for a lease to end, so all of them run concurrently. The test itself is not parallel,
// because its pods and browser tabs would leave the other tests too little CPU time for their deadlines.
func TestLedger(t *testing.T) {
	postgres := pgtest.Start(t, "max_connections=600")
	node := startServer(t, exec.Command(testkit.Program(t, "node", "apt-get install nodejs"), "testdata/clients.mjs"))
	services := make([]*faultyService, len(faults))
	for i, f := range faults {
		db := fmt.Sprint("fault", i)
		pgtest.Exec(t, postgres.URL("postgres"), "CREATE DATABASE "+db)
		services[i] = startFaultyService(t, postgres.URL(db), node, f)
	}
	browser := chromium.Tab(t)

	var running sync.WaitGroup
	for _, s := range services {
		running.Go(func() { t.Run(s.fault.name, func(t *testing.T) { s.run(t, browser) }) })
	}
	running.Wait()
}

func (s *faultyService) run(t *testing.T, browser context.Context) {
	s.payForRefunds(t)
	s.openForms(t, browser)
	s.calls = s.hold(t, len(s.orders), movesMoney, func() {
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
		refunds := 0
		if o.action == "refund" && !s.fault.declinesRefunds() {
			refunds = 1
		}
		assert.Len(t, s.ledger(t, "charges", o.id), 1, o.name())
		assert.Len(t, s.ledger(t, "refunds", o.id), refunds, o.name())
		assert.True(t, s.isPaid(t, o.id), o.name())
		assert.Equal(t, refunds, s.count(t, "orders WHERE refunded AND id = '"+o.id+"'"), o.name())
	}
}

func (o *order) react(t *testing.T) {
	s := o.service
	results := o.reaction.react(t, o)
	if o.action == "refund" {
		want := refunded
		if s.fault.declinesRefunds() {
			want = refundDeclined
		}
		for _, result := range results {
			assert.Equal(t, want, result)
		}
		return
	}

	isPaid := s.isPaid(t, o.id)
	charged := s.chargedCards(t, o.id)
	if isPaid {
		assert.NotEmpty(t, charged, "the order is paid without a charge")
	}
	for card, result := range results {
		assert.Contains(t, o.trueOutcomes(card, charged), result, "the card %q, after charges of %q", card, charged)
	}

	s.pods[1].postUntil(t, o.route(), "last", "last", http.StatusCreated, http.StatusGone) // The order is not blocked.
}

// trueOutcomes returns what the payer with a card may see, given the cards that the provider has charged.
// A good card must lead to a charge, unless the bank is still processing the first card.
func (o *order) trueOutcomes(card string, charged []string) (allowed []outcome) {
	switch {
	case len(charged) > 0 && o.reaction.inBrowser: // After a reload, the page shows the state of the order.
		allowed = []outcome{paid, alreadyPaid}
	case slices.Contains(charged, card):
		allowed = []outcome{paid}
	case len(charged) > 0:
		allowed = []outcome{alreadyPaid}
	}
	switch f := o.service.fault; {
	case card == f.card && f.unpaid != "":
		allowed = append(allowed, f.unpaid)
	case f.unpaid == processing:
		allowed = append(allowed, otherIsProcessing)
	}
	return allowed
}
