package agent_test

import (
	"net/http"
	"strings"
	"testing"
	"time"

	"github.com/chromedp/chromedp"
	"github.com/stretchr/testify/assert"
)

const (
	approveButton = `[id^="approve-"]`
	refuseButton  = `[id^="refuse-"]`
	againButton   = `[id^="again-"]`
	newChatURL    = `\?chat=\d+-`
	unknownTicket = "ticket: outcome unknown. It may have acted, so check before you repeat it."
	waitingMail   = "mail: waits for the previous call"
	unreachable   = "Cannot reach this chat, so its state is unknown. Trying again…"
	lossWarning   = "The server has lost the latest part of this chat. Tools may have acted, so check before you repeat anything."
	orderWarning  = "Send or edit the waiting messages before you write another. If you close this tab, they can be lost."
)

func TestPageRunsAChat(t *testing.T) {
	v := newVisit(t)
	v.do(chromedp.EmulateViewport(360, 740))

	// The live answer, a follow-up and a draft survive a reload.
	model := v.chat.hold("model", 1)
	v.enter("ann/<i>a")
	v.do(chromedp.KeyEvent("\r"))
	v.shows("#live", "0: <i>a")
	v.say("ann/b ticket mail+mail")
	v.shows("#queue small", "Queued")
	v.enter("a draft")
	v.do(chromedp.Reload())
	v.shows("#live, #queue small, #text", "0: <i>a", "Queued", "a draft")

	// Each tool shows its state.
	v.chat.react("ticket", 1, reaction{status: http.StatusGatewayTimeout})
	model.release()
	v.shows(".state", unknownTicket, "mail: needs your approval", waitingMail)
	v.screenshot("approval")
	v.until(`document.documentElement.scrollWidth === 360`)

	// The page reads only the turns that can change.
	turns := v.chat.awaitRest(v.pod).Chat.Turns
	reads := v.gateway.await("read", len(v.gateway.seen("read"))+1)
	assert.Equal(t, turns[len(turns)-2].ID, reads[len(reads)-1].query.Get("after"))

	v.press(approveButton)
	v.shows(".result", "<b>ok</b>")
	v.press(refuseButton)
	v.shows(".state", unknownTicket, "mail: done", "mail: refused")
	v.shows(".answer, #status", "0: <i>a", "1: b", "2: b", "3: b", "", "")

	// The page shows the run of another tab, and stops it.
	v.chat.hold("model", 5)
	v.chat.start(v.pod, v.chat.message("c", "ticket"))
	v.shows("#live", "4: c")
	v.press("#stop")
	v.shows("#log > .note, #live, #queue, #status", "Stopped.", "", "", "")
	assert.Equal(t, counts{"model": 5, "ticket": 1, "mail": 1}, v.chat.counts())
}

func TestPageKeepsTheTextOfAStoppedAnswer(t *testing.T) {
	v := newVisit(t)
	v.chat.hold("model", 1)
	v.say("ann/a")
	v.shows("#live", "0: a")

	v.press("#stop")
	v.shows("#log .answer, #log > .note, #live", "0: aStopped here, and not saved", "Stopped.", "")
	v.say("ann/b")
	v.shows("#log .answer, #live", "0: aStopped here, and not saved", "0: a,b", "")

	v.do(chromedp.Reload())
	v.shows("#log .answer", "0: a,b")
}

func TestPageShowsTheAwaitedCallFromItsTop(t *testing.T) {
	v := newVisit(t)
	v.do(chromedp.EmulateViewport(390, 720))

	v.say("ann/" + strings.Repeat("long", 400) + " mail+mail")
	v.shows(".state", "mail: needs your approval", waitingMail)
	v.inView(".tool.approval .state")
	v.until(`document.querySelectorAll(".tool .value").length === 1`)

	v.press(approveButton)
	v.shows(".state", "mail: done", "mail: needs your approval")
	v.inView(".tool.approval .state")

	v.press(refuseButton)
	v.until(`document.querySelector("#log > :last-child").textContent.startsWith("1: ") && document.querySelector("#messages").scrollTop === 0`)
}

func TestPageTellsTheTruthAfterAFailover(t *testing.T) {
	needsRedisLog(t)
	v := newVisit(t)

	// The log loses one message, and has its old length again before the page reads it.
	v.loseQueuedMessage()
	v.say("ann/c")
	v.shows("#queue small", "Queued", "Sent")
	v.gateway.unblock()
	v.shows("#queue .message, #error", "ann/cQueued", "ann/bLost by the serverSendEdit", lossWarning)

	// The user reloads during the outage that loses a message, and again after it.
	promote := v.detachReplica()
	v.press(againButton)
	v.shows("#queue .message, #error", "ann/cQueued", "ann/bQueued", "")
	v.chat.redis.Kill()
	v.do(chromedp.Reload())
	promote()
	v.shows("#queue .message, #error", "ann/cQueued", "ann/bLost by the serverSendEdit", lossWarning)
	v.do(chromedp.Reload())
	v.shows("#queue .message, #error", "ann/cQueued", "ann/bLost by the serverSendEdit", lossWarning)
}

func TestPageShowsKeptTextOnlyToItsUser(t *testing.T) {
	v := newVisit(t)
	v.say("ann/a")
	v.shows("#log .answer", "0: a")
	v.gateway.blockAll()
	v.say("ann/b")
	v.enter("a draft")

	// Bob logs in while Ann's page still repeats a message. He then reloads the page.
	v.gateway.logIn("bob")
	v.gateway.block("read", "chats")
	v.awaitLoad(`document.querySelector("#log").textContent === ""`)
	v.gateway.unblock()
	v.until(`document.body.dataset.status === "idle"`)
	v.shows("#log, #queue, #error, #text", "", "", "", "")
	v.do(chromedp.Reload())
	v.until(`document.body.dataset.status === "idle"`)
	v.shows("#log, #queue, #error, #text", "", "", "", "")

	v.gateway.logIn("ann")
	v.awaitLoad(`document.querySelector("#text").value === "a draft"`)
	v.shows("#log .message, #queue .message, #error", "ann/a", "ann/bNot confirmedSend againEdit", "")
}

func TestPageLetsNoMessageOvertakeAnUnconfirmedOne(t *testing.T) {
	v := newVisit(t)
	v.gateway.block("message")
	v.say("ann/a")
	v.say("ann/b")
	v.gateway.await("message", 1)

	v.do(chromedp.Reload())
	v.shows("#queue :is(small, .note)", "Not confirmed", "Not sent", orderWarning)
	assert.True(t, v.warnsBeforeLeaving())

	v.gateway.unblock()
	v.enter("ann/c")
	v.until(`(document.querySelector("#composer").requestSubmit(), true)`) // as Enter does
	v.shows("#text", "ann/c")

	v.press("#queue :nth-child(2) " + againButton)
	v.press("#send")
	v.shows("#log .message, #queue", "ann/a", "ann/b", "ann/c", "")
	assert.False(t, v.warnsBeforeLeaving())
}

func TestPageRejectsAnApprovalBehindAnUnseenMessage(t *testing.T) {
	v := newVisit(t)
	v.say("ann/a mail")
	v.shows(".state", "mail: needs your approval")
	v.blockReads()
	v.chat.add(v.pod, input{Kind: "message", ID: "b", Text: "No, wait"})

	v.press(approveButton)
	v.shows("#error", "Another message has arrived. Read it, and decide again.")

	// The page's own message counts as seen, even before the chat shows it.
	v.say("ann/c")
	v.press(approveButton)
	v.shows("#queue small", "Sent", "Sent")
	v.gateway.unblock()
	v.shows(".state, #error", "mail: done", "")
}

func TestPageStopOvertakesAnApproval(t *testing.T) {
	v := newVisit(t)
	v.say("ann/a mail")
	v.shows(".state", "mail: needs your approval")

	v.gateway.blockAll()
	v.press(approveButton)
	v.gateway.await("approve", 1)
	v.press("#stop")
	v.gateway.await("stop", 2)
	v.shows("#queue .message", "StopSending…")

	v.gateway.unblock()
	v.shows(".state, #log > .note, #queue, #status", "mail: not run", "Stopped.", "", "")
	assert.Equal(t, counts{"model": 1}, v.chat.counts())
}

func TestPageRepeatsAStopQuicklyAndStartsNoRun(t *testing.T) {
	v := newVisit(t)
	v.chat.hold("model", 1) // The pod starts a run itself after some seconds.
	v.gateway.block("run", "stop")
	v.say("ann/a ticket")
	v.gateway.await("run", 1)

	v.press("#stop")
	v.gateway.await("stop", 2)
	runs := len(v.gateway.seen("run"))
	v.gateway.block("stop")
	v.gateway.await("read", len(v.gateway.seen("read"))+2)
	stops := v.gateway.await("stop", 10)
	assert.Len(t, v.gateway.seen("run"), runs)

	shortestPause := time.Hour // A busy machine can delay some attempts.
	for i := 4; i < len(stops); i++ {
		shortestPause = min(shortestPause, stops[i].time.Sub(stops[i-1].time))
	}
	assert.Less(t, shortestPause, 700*time.Millisecond)

	v.gateway.unblock()
	v.shows("#log > .note, #queue, #status", "Stopped.", "", "")
}

func TestPageLateStopSparesALaterMessage(t *testing.T) {
	v := newVisit(t)
	v.say("ann/a mail")
	v.shows(".state", "mail: needs your approval")
	v.gateway.blockAll()
	v.press("#stop")
	v.gateway.await("stop", 1)

	// Another device finishes that message, and sends the next one.
	v.chat.do(v.pod, refusal(v.chat.awaitRest(v.pod).awaiting()))
	v.chat.do(v.pod, v.chat.message("b", "mail"))

	v.gateway.unblock()
	v.shows(".state, #queue, #status", "mail: refused", "mail: needs your approval", "", "Waiting for your approval.")
	v.press(approveButton)
	v.shows(".state", "mail: refused", "mail: done")
}

// The mock copies a message's label into the JSON of the arguments, without escaping it.
func TestPageShowsArgumentsAsText(t *testing.T) {
	v := newVisit(t)

	v.say(`ann/Q\u0026A\u003cb\u003e\n\\n\u202eevil\u200b\r\u00a0 mail`)
	v.shows(".state", "mail: needs your approval")
	v.shows(".tool dt, .tool dd", "action", "Q&A<b>\n\\nU+202EevilU+200BU+000D\u00a0.0.0")
	v.shows(".tool mark", "U+202E", "U+200B", "U+000D")
	v.press("#stop")
	v.shows(".state", "mail: not run")

	v.say(`ann/","id":9007199254740993,"sum":1.10,"cc":[{"to\u200b":null},[]],"__proto__":"true mail`)
	v.shows("#log > :nth-child(5) dt", "action", "id", "sum", "cc", "0", "toU+200B", "1", "__proto__")
	v.shows("#log > :nth-child(5) :is(.value, code, i)", "empty text", "9007199254740993", "1.10", "null", "none", "true.0.0")
	v.screenshot("arguments")
}

func TestPageMarksOnlyCharactersThatHideOrReorderText(t *testing.T) {
	ordinary := []string{
		`❤\ufe0f`, `1\ufe0f\u20e3`, `👩🏽\u200d💻`, `🏳\ufe0f\u200d🌈`,
		`🏴\udb40\udc67\udb40\udc62\udb40\udc73\udb40\udc63\udb40\udc74\udb40\udc7f`, // Scotland's flag
		`10\u00a0€\u202f!`, `می\u200cخواهم`, `क्\u200dष`, `a\r\nb\tc`,
	}
	hiding := []string{`a\u200cb`, `1\ufe0f`, `❤\ufe0f\ufe01`, `ی\u200c\u200d`, `🏴\udb40\udc61\udb40\udc7f`, `\u200f`, `\u2066`, `\u3164`}
	v := newVisit(t)

	v.say("ann/" + strings.Join(append(ordinary, hiding...), "_") + " mail")
	v.shows(".state", "mail: needs your approval")
	v.shows(".tool mark", "U+200C", "U+FE0F", "U+FE01", "U+200D", "U+E0061", "U+E007F", "U+200F", "U+2066", "U+3164")
	v.screenshot("marks")
}

func TestPageListsAndDeletesChats(t *testing.T) {
	v := newVisit(t)
	v.say("ann/first mail")
	v.shows(".state", "mail: needs your approval")

	// A new chat points to the approval that still waits.
	v.press("#new")
	v.awaitURL(newChatURL)
	v.shows("#open-list", "Chats (1 waiting)")
	v.say("ann/<b>second")
	v.shows(".answer, #status", "0: <b>second", "", "")
	v.press("#open-list")
	v.shows("#chats :is(bdi, span)", "ann/<b>second", "Idle", "ann/first mail", "Needs approval")
	v.screenshot("list")
	v.press(`a[href="?chat=1"]`)
	v.awaitURL(`\?chat=1$`)
	v.shows(".state", "mail: needs your approval")

	// After the default chat is deleted, the start page opens a new one.
	v.press("#open-list")
	v.press("#delete-1")
	assert.Equal(t, "confirm", receive(t, v.dialogs))
	v.awaitURL(newChatURL)
	v.do(chromedp.Navigate(v.url + "/?chat=1"))
	v.shows("#status", "This chat is deleted. Start a new chat.")
	v.do(chromedp.Evaluate[chromedp.Void](`location.assign("/")`))
	v.awaitURL(newChatURL)
	v.say("ann/third")
	v.shows(".answer, #status", "0: third", "", "")
	v.press("#open-list")
	v.shows("#chats bdi", "ann/third", "ann/<b>second")
}
