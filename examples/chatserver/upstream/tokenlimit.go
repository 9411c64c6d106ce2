package upstream

import (
	"bufio"
	"bytes"
	"encoding/json"
	"io"
	"net/http"
	"regexp"

	"github.com/tidwall/gjson"
)

// A request can limit its answer under two names. Ollama ignores the newer name, so its answer would
// exceed the tokens that the guard has reserved. OpenAI's reasoning models reject the older name.
const (
	olderLimitName = "max_tokens"
	newerLimitName = "max_completion_tokens"
)

// openAIModel also matches a name with a prefix, such as openai/gpt-5 or ft:gpt-4.1.
var openAIModel = regexp.MustCompile(`(^|[/:])(gpt-|o)\d`)

// sendChat sends a chat request, with its token limit under the name that the model reads.
func (rl *Relay) sendChat(r *http.Request, body []byte) (*http.Response, error) {
	const path = "chat/completions"
	if !needsOlderLimitName(body) {
		return rl.send(r, path, body)
	}

	renamed, err := withOlderLimitName(body)
	if err != nil {
		return nil, err
	}
	resp, err := rl.send(r, path, renamed)
	if err != nil || !mayRefuseOlderLimitName(resp) {
		return resp, err
	}

	// On Azure, an OpenAI model can have any name. The model has not run, so a second request is safe.
	_ = resp.Body.Close()
	return rl.send(r, path, body)
}

// mayRefuseOlderLimitName reports whether the renamed limit can be the cause of an error.
// A gateway can replace the text or the status of the model's rejection.
func mayRefuseOlderLimitName(resp *http.Response) bool {
	if resp.StatusCode == http.StatusBadRequest || resp.StatusCode == http.StatusUnprocessableEntity {
		return true
	}
	return resp.StatusCode >= 400 && bytes.Contains(peekBody(resp), []byte(newerLimitName))
}

func needsOlderLimitName(body []byte) bool {
	has := func(name string) bool { return gjson.GetBytes(body, name).Type != gjson.Null }
	return has(newerLimitName) && !has(olderLimitName) && !openAIModel.MatchString(gjson.GetBytes(body, "model").Str)
}

func withOlderLimitName(body []byte) ([]byte, error) {
	var fields map[string]json.RawMessage
	if err := json.Unmarshal(body, &fields); err != nil {
		return nil, err
	}
	fields[olderLimitName] = fields[newerLimitName]
	delete(fields, newerLimitName)

	var renamed bytes.Buffer
	encoder := json.NewEncoder(&renamed)
	encoder.SetEscapeHTML(false) // Escapes could multiply the size of the body.
	err := encoder.Encode(fields)
	return renamed.Bytes(), err
}

// peekBody returns the start of the response's body, and leaves the whole body readable.
func peekBody(resp *http.Response) []byte {
	buffered := bufio.NewReader(resp.Body)
	start, _ := buffered.Peek(buffered.Size()) // Most bodies are shorter than the buffer.
	resp.Body = struct {
		io.Reader
		io.Closer
	}{buffered, resp.Body}
	return start
}
