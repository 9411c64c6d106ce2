//go:build !premerge

package agent_test

import (
	"fmt"
	"net/http"
	"strings"
	"testing"

	"github.com/chromedp/chromedp"
	"github.com/stretchr/testify/assert"
	"github.com/stretchr/testify/require"

	"github.com/reqlock/reqlock/internal/testkit/sitetest"
)

const unreachable = "Cannot reach this chat, so its state is unknown. Trying again…"

func TestPageKeepsUnconfirmedMessages(t *testing.T) {
	v := newVisit(t)

	// A rejected message returns to the field.
	v.say(strings.Repeat("x", 10_001))
	v.shows("#error", "The message is too long. The limit is 10000 characters.")
	v.until(`document.querySelector("#text").value.length === 10001`)

	// After a reload, messages wait for a click.
	v.gateway.block("message")
	v.say("ann/a")
	v.say("ann/b")
	v.shows("#queue small, #error", "Sending…", "Sending…", "")
	v.do(chromedp.Reload())
	assert.Equal(t, "beforeunload", receive(t, v.dialogs))
	v.shows("#queue small", "Not confirmed", "Not sent")

	// A retry of the first message does not let the second overtake it.
	attempts := len(v.gateway.seen("message"))
	v.press(againButton)
	v.gateway.await("message", attempts+1)
	v.press(againButton)
	v.gateway.unblock()
	v.shows("#log .message", "ann/a", "ann/b")
	v.shows("#queue, #error, #status", "", "", "")
}

func TestPageStopHoldsBackMessages(t *testing.T) {
	v := newVisit(t)
	v.gateway.block("message", "stop")
	v.say("ann/a ticket")
	v.say("ann/b ticket")
	v.press("#stop")
	v.shows("#queue small", "Not confirmed", "Not sent", "Sending…")
	late, err := chromedp.Run(v.ctx, chromedp.Evaluate[string](`document.querySelector('`+againButton+`').id.replace("again-", "")`))
	require.NoError(t, err)

	// The Stop names the first message, in case that is still on its way.
	v.gateway.unblock()
	v.shows("#queue small", "Not sent", "Not sent")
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

	// A pod of 0.30.0 responds with 422 if it finds the Stop stored.
	v.gateway.fail(fault{status: http.StatusUnprocessableEntity, forward: true}, "stop")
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
	v.shows(".state, #log > .note, #status", "ticket: done", "Stopped.", "")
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
	for _, selector := range []string{approveButton, "#stop"} {
		v.until(fmt.Sprintf(`[document.querySelector(%q)].every((e) => {
			const { x, y, width, height } = e.getBoundingClientRect();
			return [y + 1, y + height - 1].every((y) => document.elementFromPoint(x + width / 2, y) === e);
		})`, selector))
	}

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

	v.until(`(Date.now = ((now) => () => now() + 601000)(Date.now), true)`)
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
	v.gateway.unblock()
	v.say("ann/a mail")
	v.shows(".state", "mail: needs your approval")

	v.gateway.blockAll()
	v.press("#stop")
	v.gateway.await("stop", 1)
	v.chat.do(v.pod, refusal(v.chat.awaitRest(v.pod).awaiting()))
	v.chat.do(v.pod, v.chat.message("b", "mail"))

	v.gateway.unblock()
	v.shows("#error", "The Stop has not ended the work on a newer message.")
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
