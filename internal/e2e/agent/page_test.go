package agent_test

import (
	"net/http"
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
	v.shows(".state", unknownTicket, "mail: needs your approval", "mail: needs your approval")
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
	v.shows(".tool dt, .tool dd", "action", "Q&A<b>\n\\nU+202EevilU+200BU+000DU+00A0.0.0")
	v.shows(".tool mark", "U+202E", "U+200B", "U+000D", "U+00A0")
	v.press("#stop")
	v.shows(".state", "mail: not run")

	v.say(`ann/","id":9007199254740993,"sum":1.10,"cc":[{"to\u200b":null},[]],"__proto__":"true mail`)
	v.shows("#log > :nth-child(5) dt", "action", "id", "sum", "cc", "0", "toU+200B", "1", "__proto__")
	v.shows("#log > :nth-child(5) :is(.value, code, i)", "empty text", "9007199254740993", "1.10", "null", "none", "true.0.0")
	v.screenshot("arguments")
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
	v.shows("#chats bdi, #chats small", "ann/<b>second", "Idle", "ann/first mail", "Needs approval")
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
