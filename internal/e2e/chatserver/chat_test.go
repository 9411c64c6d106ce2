package chatserver

import (
	"testing"

	"github.com/chromedp/chromedp"
	"github.com/stretchr/testify/assert"
)

func TestPageChats(t *testing.T) {
	parallel(t)
	b := openPage(t, startPod(t))
	partial := b.seen(`document.querySelector(".assistant p")?.textContent === "Hello alice,"`)
	b.say("good <b>morning</b>")
	b.until(partial)
	b.until(`document.querySelector(".assistant small").textContent.startsWith("leader: waited")`)
	assert.Contains(t, b.texts(".assistant p")[0], "you said: “good <b>morning</b>”. That was message 1 of")
	assert.Regexp(t, `^leader: waited \d\.\d\d s, first token after \d\.\d\d s, complete after \d\.\d\d s$`, b.texts(".assistant small")[0])

	b.say("and again")
	b.until(`document.querySelectorAll(".assistant p")[1]?.textContent.includes("message 2 of")`)
	b.until(`!document.querySelector("#session").disabled`)
	b.do(chromedp.SendKeys(chromedp.CSS("#session"), "2"))
	assert.Empty(t, b.texts(".assistant p"))
	b.say("hello")
	b.until(`document.querySelector(".assistant p").textContent.includes("message 1 of")`)
}
