package agent_test

import (
	"net/http"
	"testing"

	"github.com/stretchr/testify/assert"

	"github.com/reqlock/reqlock/internal/testkit/sitetest"
)

func TestLoginSeparatesTheUsers(t *testing.T) {
	s := newSite(t)
	a, ann, bob := s.startPod(), s.chat("ann"), s.chat("bob")
	mail := ann.do(a, ann.message("a", "mail")).awaiting()

	assert.Equal(t, http.StatusUnauthorized, ann.post(a, approval(mail), sitetest.Set("Authorization", "")).StatusCode)
	assert.Equal(t, http.StatusForbidden, ann.post(a, approval(mail), sitetest.Set("Sec-Fetch-Site", "cross-site")).StatusCode)
	bob.rejects(a, approval(mail), http.StatusConflict, "not_awaited")
	assert.Empty(t, bob.do(a, stop("s")).Chat.Turns)
	assert.Equal(t, "approval", ann.awaitRest(a).states())
}

func TestDailyBudgetEndsTheRun(t *testing.T) {
	s := newSite(t)
	a, b, c := s.startPod(), s.startPod(), s.chat("ann")
	c.react("model", 1, reaction{tokens: 2_500_000})
	tool := c.hold("ticket", 1)
	tab := c.start(a, c.message("a", "ticket ticket"))
	tool.await()

	c.add(b, c.message("b", "ticket")) // A follow-up restarts the caps, but not the budget.
	tool.release()
	assert.Contains(t, tab.wait().last().Note, "Your budget is too low")

	c.add(b, c.message("c", "")) // without a page
	assert.Contains(t, c.awaitRest(b).last().Note, "Your budget is too low")
	assert.Equal(t, counts{"model": 1, "ticket": 1}, c.counts())
}
