package sockets_test

import (
	"encoding/json"
	"net/http"
	"os"
	"path/filepath"
	"regexp"
	"strings"
	"testing"

	"github.com/stretchr/testify/assert"
	"github.com/stretchr/testify/require"
)

// An edit is one of the changes that the guide lists for a file.
type edit struct {
	file        string
	names       []string // what the guide must name for this edit
	pattern     string
	replacement string
}

func readFile(t *testing.T, path string) string {
	text, err := os.ReadFile(path)
	require.NoError(t, err)
	return string(text)
}

// buildPart builds the service after the steps in one section of the guide.
func buildPart(t *testing.T, heading string, edits []edit) string {
	_, section, _ := strings.Cut(readFile(t, "../../../docs/guides/sockets.md"), "\n### "+heading+"\n")
	section, _, _ = strings.Cut(section, "\n#")
	dir, err := filepath.Abs(serviceDir)
	require.NoError(t, err)

	replace := map[string]string{}
	command := regexp.MustCompile(`(?m)^rm (.+)$`).FindStringSubmatch(section)
	require.NotNil(t, command, "the guide has no rm command under %q", heading)
	for name := range strings.FieldsSeq(command[1]) {
		require.FileExists(t, filepath.Join(dir, name))
		replace[filepath.Join(dir, name)] = ""
	}

	sources := map[string]string{}
	for _, e := range edits {
		row := regexp.MustCompile("(?m)^\\| `" + e.file + "` .*").FindString(section)
		for _, name := range e.names {
			assert.Contains(t, row, "`"+name+"`", "the guide's row for %s", e.file)
		}

		if sources[e.file] == "" {
			sources[e.file] = readFile(t, filepath.Join(dir, e.file))
		}
		pattern := regexp.MustCompile(e.pattern)
		require.Regexp(t, pattern, sources[e.file])
		sources[e.file] = pattern.ReplaceAllString(sources[e.file], e.replacement)
	}
	for name, source := range sources {
		replace[filepath.Join(dir, name)] = writeTemp(t, source)
	}

	overlay, err := json.Marshal(map[string]any{"Replace": replace})
	require.NoError(t, err)
	return buildService(t, "-overlay="+writeTemp(t, string(overlay)))
}

// block matches a statement or a declaration, from the line that contains start to its closing brace.
func block(indent, start string) string {
	return `(?m)^` + indent + `(\S.*)?` + start + `.*\{\n(?s:.*?)^` + indent + `\},?\n`
}

func TestServiceRunsWithOnlyThePage(t *testing.T) {
	t.Parallel()
	binary := buildPart(t, "Only the page", []edit{
		{"main.go", []string{"maxShutdown", "maxAnswer + time.Minute"}, `maxShutdown = .*`, "maxShutdown = maxAnswer + time.Minute"},
		{"main.go", []string{"cfg.telegram"}, block(`\t`, `cfg\.telegram`), ""},
		{"main.go", []string{"poller"}, `.*poller.*\n`, ""},
		{"config.go", []string{"checkTelegram"}, block("", "checkTelegram"), ""},
		{"config.go", []string{"if err != nil"}, `if err := cmp.Or\(err, checkTelegram.*`, "if err != nil {"},
		{"config.go", []string{"isOn"}, block(`\t`, "isOn :="), ""},
		{"config.go", []string{"telegram"}, block(`\t\t`, ": telegram") + `|\ttelegram +telegram\n`, ""},
		{"config.go", []string{"botToken", "webhookSecret"}, `\t(botToken|webhookSecret) .*\n`, ""},
		{"routes.go", []string{"telegramPrefix"}, block(`\t`, "telegramPrefix"), ""},
		{"answer.go", []string{"backlog", "updates"}, `\t(backlog|updates)\b.*\n|, updatesErr|, (backlog|updates): [^,]+`, ""},

		// the imports that are now unused
		{"main.go", nil, `\t"sync"\n`, ""},
		{"config.go", nil, `\t"strconv"\n`, ""},
		{"routes.go", nil, `\t"strings"\n`, ""},
		{"answer.go", nil, `.*/memlock"\n`, ""},
	})
	p := newSite(t).startPod(binary)

	assert.Contains(t, p.get("ann", "/").Text, "<title>Chat</title>")
	assert.Equal(t, "[done]1: tea", p.connect("ann").ask(question("m1", "tea?")))
	assert.Equal(t, http.StatusMethodNotAllowed, p.callWebhook(webhookSecret, textUpdate(1, 7, "tea?")))
	p.shutDown()
}

func TestServiceRunsWithOnlyTheBot(t *testing.T) {
	t.Parallel()
	binary := buildPart(t, "Only the bot", []edit{
		{"main.go", []string{"s.pageRoutes()", "http.NewServeMux()"}, `s\.pageRoutes\(\)`, "http.NewServeMux()"},
		{"answer.go", []string{"userOf(r)", `""`}, `userOf\(r\)`, `""`},
	})
	s := newSite(t)
	withWebhook := s.startPod(binary)
	poller := s.startPod(binary, pollingEnv...)

	withWebhook.deliver(1, 7, "tea?")
	s.telegram.awaitPosts(1)
	s.telegram.updates.add(8, "milk?")
	s.telegram.awaitPosts(2)
	assert.Equal(t, http.StatusNotFound, withWebhook.get("ann", "/socket").StatusCode)

	withWebhook.shutDown()
	poller.shutDown()
	assert.Equal(t, []string{"7 1: tea", "8 2: milk"}, s.telegram.posts())
	assert.Equal(t, tokensPerAnswer, s.usedTokens("telegram:7"))
}
