//go:build !premerge

package agent_test

import (
	"fmt"
	"net/http"
	"strings"
	"testing"
	"time"

	"github.com/chromedp/chromedp"
	"github.com/stretchr/testify/assert"
	"github.com/stretchr/testify/require"

	"github.com/reqlock/reqlock/internal/e2e/chromium"
	"github.com/reqlock/reqlock/internal/testkit/sitetest"
)

func TestPageKeepsUnconfirmedMessages(t *testing.T) {
	v := newVisit(t)

	// A rejected message returns to the field.
	v.say(strings.Repeat("x", 10_001))
	v.shows("#error", "The message is too long. The limit is 10000 characters.")
	v.until(`document.querySelector("#text").value.length === 10001`)

	// After two minutes without a response, messages wait for a click.
	v.gateway.block("message")
	v.say("ann/a")
	v.say("ann/b")
	v.shows("#queue small, #error", "Sending…", "Sending…", "")
	v.skip(2 * time.Minute)
	v.shows("#queue :is(small, .note)", "Not confirmed", "Not sent", orderWarning)
	v.until(`document.querySelector("#send").disabled`)
	v.screenshot("unconfirmed")
	v.do(chromedp.Reload())
	assert.Equal(t, "beforeunload", receive(t, v.dialogs))

	// A retry of the first message does not let the second overtake it.
	attempts := len(v.gateway.seen("message"))
	v.press(againButton)
	v.gateway.await("message", attempts+1)
	v.press(againButton)
	v.gateway.unblock()
	v.shows("#log .message", "ann/a", "ann/b")
	v.shows("#queue, #error, #status", "", "", "")
}

func TestPageShowsTwoUnconfirmedMessagesOnAPhone(t *testing.T) {
	v := newVisit(t)
	v.do(chromedp.EmulateViewport(390, 720))
	v.say("ann/a mail")
	v.shows(".state", "mail: needs your approval")
	v.gateway.block("message")
	v.say("ann/The printer is broken again")
	v.say("ann/Please hurry")

	v.do(chromedp.Reload())
	v.shows(".state, #queue :is(small, .note)", "mail: needs your approval", "Not confirmed", "Not sent", orderWarning)
	v.screenshot("unconfirmed")
	v.inView("#queue small")
	v.inView(approveButton)
	v.inView("#stop")
}

func TestPageShowsNothingToTheNextUserWhoGoesBack(t *testing.T) {
	v := newVisit(t)
	v.say("ann/a")
	v.shows("#log .answer, #status", "0: a", "")
	v.do(chromedp.Navigate(v.url + "/healthz"))

	// The page must not need a response to remove Ann's chat.
	v.gateway.logIn("bob")
	v.gateway.block("read", "chats", "user")
	v.do(chromedp.Evaluate[chromedp.Void](`history.back()`))
	v.awaitLoad(`document.querySelector("#log").textContent === "" && document.querySelector("#status").textContent.startsWith("Cannot reach")`)

	v.enter("typed early")
	v.gateway.unblock()
	v.until(`document.body.dataset.status === "idle"`)
	v.shows("#log, #queue, #error, #text", "", "", "", "typed early")
}

func TestPageFinishesASlowReloadForTheNextUser(t *testing.T) {
	v := newVisit(t)
	v.until(`document.body.dataset.status === "idle"`)
	loads := len(v.gateway.seen("/"))

	v.gateway.fail(fault{delay: 4 * time.Second}, "/")
	v.gateway.logIn("bob")
	v.gateway.await("user", 2)
	assert.Len(t, v.gateway.seen("/"), loads+1)
}

func TestPageNamesAMistakeInAnAdaptedLogin(t *testing.T) {
	chromium.Parallel(t)
	s := newSiteOf(t, build(t,
		`{ Authorization: "Bearer ann-token" }`, `new Headers({ Authorization: "Bearer ann-token" })`,
		`c.Set("userID"`, `c.Set("user_id"`,
	))

	loadPage(t, s.startPod().addr).shows("#status", `keyfuncs: gin value "userID": missing`)
}

func TestPageStopHoldsBackMessages(t *testing.T) {
	v := newVisit(t)
	v.gateway.block("message", "stop")
	v.say("ann/a ticket")
	v.say("ann/b ticket")
	v.press("#stop")
	v.shows("#queue small", "Not confirmed", "Not sent", "Sending…")
	v.shows("#queue button", "Edit", "Edit")
	late, err := chromedp.Run(v.ctx, chromedp.Evaluate[string](`document.querySelector('[id^="back-"]').id.replace("back-", "")`))
	require.NoError(t, err)

	// The Stop names the first message, in case that is still on its way.
	v.gateway.unblock()
	v.shows("#queue small, #error", "Not sent", "Not sent", "")
	v.chat.rejects(v.pod, input{Kind: "message", ID: late, Text: "ann/a ticket"}, http.StatusConflict, "stopped")

	// A new message takes neither of them along, but the user can send or edit them.
	v.say("ann/c")
	v.shows("#log .message, #log .answer", "ann/c", "0: c")
	v.press(againButton)
	v.shows(".state", "ticket: done")
	v.press(`[id^="back-"]`)
	v.shows("#queue, #error, #status, #text", "", "", "", "ann/b ticket")
	assert.Equal(t, 1, v.chat.counts()["ticket"])
}

func TestPageKeepsActionsAcrossAReload(t *testing.T) {
	v := newVisit(t)
	v.say("ann/a mail mail")
	v.shows(".state", "mail: needs your approval")

	// An approval waits for a new click, and disappears when another device decides.
	v.gateway.block("approve")
	v.press(approveButton)
	v.shows("#queue .message, .tool button, #status", "ApproveSending…", "Sending your decision…")
	v.do(chromedp.Reload())
	v.shows(".tool button, #queue small", "Approve", "Refuse", "Not confirmed")
	v.chat.do(v.pod, refusal(v.chat.awaitRest(v.pod).awaiting()))
	v.shows(".state, #queue, #error", "mail: refused", "mail: needs your approval", "", "")

	// A Stop continues, even while the page cannot read the chat.
	v.gateway.blockAll()
	v.press("#stop")
	v.do(chromedp.Reload())
	v.shows("#queue .message, #status", "StopSending…", unreachable)

	// The chat confirms a Stop whose responses are lost.
	v.gateway.fail(fault{status: http.StatusBadGateway, forward: true}, "stop")
	v.shows("#log > .note, #queue, #error, #status", "Stopped.", "", "", "")
}

func TestPageStopDuringATool(t *testing.T) {
	const stopping = "Stopping. A tool has already started, and cannot be cancelled."
	v := newVisit(t)
	ticket := v.chat.hold("ticket", 1)
	v.say("ann/a ticket ticket")
	ticket.await()

	v.press("#stop")
	v.shows(".state, #log > .note, #status", "ticket: running…", stopping)
	runs := len(v.gateway.seen("run"))
	v.do(chromedp.Reload())
	v.gateway.await("run", runs+1)
	v.gateway.await("read", len(v.gateway.seen("read"))+1)
	v.shows(".state, #log > .note, #status", "ticket: running…", stopping)

	ticket.release()
	v.shows(".state, #log > .note, #status", "ticket: done", "Stopped, but these tools had already started: ticket.", "")
}

func TestPageSaysThatAStopCameAfterTheAnswer(t *testing.T) {
	v := newVisit(t)
	model := v.chat.hold("model", 1)
	v.say("ann/a")
	v.shows("#live", "0: a")
	v.gateway.block("stop")
	v.press("#stop")
	model.release()
	v.shows("#log .answer", "0: a")

	v.gateway.unblock()
	v.shows("#queue, #error", "", "The Stop came too late. The work had already ended.")
}

func TestPageStopSucceedsAfterAFailover(t *testing.T) {
	needsRedisLog(t)
	v := newVisit(t)
	v.loseQueuedMessage()

	// The Stop names the lost message, and gives the log its old length.
	v.press("#stop")
	v.shows("#queue small", "Queued", "Sent")
	v.gateway.unblock()
	v.shows(".state, #log > .note, #queue small, #error", "mail: not run", "Stopped.", "Lost by the server", lossWarning)

	v.press(againButton)
	v.shows("#log .message, #queue, #error, #text", "ann/a mail", "ann/b", "", "", "")
}

func TestPageShowsAnOutageOfRedisBesidePostgreSQL(t *testing.T) {
	chromium.Parallel(t)
	s := newSiteOf(t, build(t))
	s.usePostgres()
	v := visitSite(t, s)

	v.address.Refuse(true)
	v.address.CutAll()
	v.say("ann/a")
	v.shows("#queue small, #status", "Queued", "Waiting for the end of an outage…")

	v.address.Refuse(false)
	v.shows("#log .answer, #status", "0: a", "")
}

func TestPageExplainsTheLimitsOnChats(t *testing.T) {
	v := newVisit(t, "Tools: tools", "Tools: tools, MaxChats: 2, MaxWorkingChats: 1")
	model := v.chat.hold("model", 1)
	v.say("ann/a")
	model.await()

	v.do(chromedp.Navigate(v.url + "/?chat=2"))
	v.say("ann/b")
	v.shows("#error, #text", "Too many of your chats are working. Wait for one of them, or stop it.", "ann/b")
	model.release()
	v.chat.awaitRest(v.pod)
	v.press("#send")
	v.shows("#log .answer, #error", "0: b", "")

	v.do(chromedp.Navigate(v.url + "/?chat=3"))
	v.say("ann/c")
	v.shows("#error, #text", "You have too many chats. Continue or delete one.", "ann/c")
}

func TestPageBreaksTheLineAtEnterOnAPhone(t *testing.T) {
	v := newVisit(t)
	v.do(chromedp.EmulateViewport(390, 720, chromedp.EmulateMobile, chromedp.EmulateTouch))

	v.enter("ann/a")
	v.do(chromedp.KeyEvent("\r"))
	v.shows("#log, #queue, #text", "", "", "ann/a\n")
}

func TestPageTakesTheDraftOutOfADeletedChat(t *testing.T) {
	v := newVisit(t)
	v.gateway.block("message")
	v.say("ann/a")
	v.enter("a draft")

	require.Equal(t, http.StatusNoContent, v.chat.request(v.pod, http.MethodDelete, "").StatusCode)
	v.shows("#status", "This chat is deleted. Start a new chat.")
	v.press("#new")
	v.awaitURL(newChatURL)
	v.shows("#queue, #text", "", "a draft\nann/a")
}

func TestPageKeepsTheRowOfAChatAfterAFailedDeletion(t *testing.T) {
	v := newVisit(t)
	v.say("ann/a mail")
	v.shows(".state", "mail: needs your approval")
	v.gateway.block("1") // the name of the deletion

	v.press("#open-list")
	v.press("#delete-1")
	v.until(`/^The deletion of “ann.a mail” \(.*\d:\d\d:\d\d.*\) is not confirmed/.test(document.querySelector("#deletion").textContent)`)
	v.until(`/^Needs approval · .*\d:\d\d:\d\d/.test(document.querySelector("#chats small").textContent)`)
}

func TestPageOffersLostMessagesAgain(t *testing.T) {
	v := newVisit(t)
	v.say("ann/a mail")
	v.shows(".state", "mail: needs your approval")
	require.NoError(t, v.chat.redis.Client().Save(t.Context()).Err())
	v.say("ann/b")
	v.say("ann/c")
	v.shows("#queue small", "Queued", "Queued")

	v.chat.redis.Kill()
	v.shows("#status", unreachable)
	v.chat.redis.Restart()
	v.shows(".state, #queue small", "mail: needs your approval", "Lost by the server", "Lost by the server")
	v.until(`document.querySelector("#error").textContent.startsWith("The server has lost")`)
	v.screenshot("lost")

	// The second message's button keeps the focus while the first message moves into the queue.
	v.gateway.block("message")
	v.press(againButton)
	v.until(fmt.Sprintf(`(document.querySelector(%q).focus(), true)`, againButton))
	v.gateway.unblock()
	v.shows("#queue small", "Queued", "Lost by the server")
	v.do(chromedp.KeyEvent("\r"))
	v.shows("#queue .message, #error", "ann/bQueued", "ann/cQueued", "")
}

func TestPageFitsASmallWindow(t *testing.T) {
	v := newVisit(t)
	v.do(chromedp.EmulateViewport(720, 340))
	v.say("ann/a mail")
	v.shows(".state", "mail: needs your approval")
	for i := range 10 {
		v.chat.add(v.pod, input{Kind: "message", ID: fmt.Sprint(i), Text: "الطابعة معطلة!"})
	}

	v.say(strings.Repeat("a long draft\n", 20))
	v.until(`document.querySelector("#error").textContent.includes("Approve or refuse")`)
	v.until(`document.querySelectorAll("#queue .message").length === 10`)
	v.screenshot("full")
	v.inView("#stop")
	v.inView(approveButton)

	// Arabic runs from right to left, so its final "!" is on the left.
	v.until(`[document.querySelector("#queue .message").firstChild].every((text) => {
		const leftOf = (i) => {
			const range = new Range();
			range.setStart(text, i);
			range.setEnd(text, i + 1);
			return range.getBoundingClientRect().left;
		};
		return leftOf(text.length - 1) < leftOf(0);
	})`)
}

func TestPageLeavesAnApprovalToTheStaff(t *testing.T) {
	v := newVisit(t, "Tools: tools", `Tools: append(tools, mockTool("payout").WithStaffApproval())`)
	v.say("ann/a payout")
	v.shows(".state, .tool button, #status", "payout: needs the staff's approval", "Refuse", "Waiting for the staff's approval.")

	v.press(refuseButton)
	v.shows(".state", "payout: refused")
}

func TestPageListsOlderChats(t *testing.T) {
	v := newVisit(t)
	for i := range 101 {
		url := fmt.Sprint("http://", v.pod.addr, "/chats/c", i, "/inputs")
		answer := sitetest.Post(client, url, sitetest.Set("Authorization", "Bearer ann-token"), sitetest.Body(`{"kind":"stop","id":"s"}`))
		require.NoError(t, answer.Err)
	}

	v.press("#open-list")
	v.until(`document.querySelectorAll("#chats li").length === 100`)
	v.press("#older")
	v.until(`document.querySelectorAll("#chats li").length === 101 && document.querySelector("#older").hidden`)
}

// The page holds a Stop after ten minutes without a connection, as when a laptop sleeps.
func TestPageShowsTheDecisionBesideAHeldStop(t *testing.T) {
	v := newVisit(t)
	v.say("ann/a mail")
	v.shows(".state", "mail: needs your approval")
	v.gateway.blockAll()
	v.press("#stop")
	v.gateway.await("stop", 1)

	v.skip(10 * time.Minute)
	v.shows("#queue small", "Not confirmed")
	v.gateway.unblock()
	v.shows("#log button", "Approve", "Refuse")
}

func TestPageLateStopIgnoresAnOldUnconfirmedMessage(t *testing.T) {
	v := newVisit(t)
	v.gateway.block("message")
	v.say("ann/old")
	v.gateway.await("message", 1)
	v.do(chromedp.Reload())
	v.shows("#queue small", "Not confirmed")
	v.press(`[id^="back-"]`)
	v.gateway.unblock()
	v.say("ann/a mail")
	v.shows(".state", "mail: needs your approval")

	v.gateway.blockAll()
	v.press("#stop")
	v.gateway.await("stop", 1)
	v.chat.do(v.pod, refusal(v.chat.awaitRest(v.pod).awaiting()))
	v.chat.do(v.pod, v.chat.message("b", "mail"))

	v.gateway.unblock()
	v.shows("#error", "The Stop has not ended the current work.")
	v.shows(".state", "mail: refused", "mail: needs your approval")
}

func TestPageSaysThatAnotherDeviceHasDecidedFirst(t *testing.T) {
	v := newVisit(t)
	v.say("ann/a mail")
	v.shows(".state", "mail: needs your approval")
	v.gateway.block("refuse")
	v.press(refuseButton)
	v.chat.do(v.pod, approval(v.chat.awaitRest(v.pod).awaiting()))
	v.shows(".state", "mail: done")

	v.gateway.unblock()
	v.shows("#error", "The other decision for this tool was made first.")
}
