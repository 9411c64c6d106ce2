package modelapi

import "github.com/reqlock/reqlock/internal/base/jsonscan"

// MediaTokens is the estimate for one image, audio clip or file of any size. It is what gpt-4o
// charges for an image of 1024 × 1024 pixels in high detail.
const MediaTokens = 765

// TextTokens estimates the tokens in n bytes of text, by the rule of thumb for English.
func TextTokens(n int64) int64 { return (n + 3) / 4 }

// Likely corrects an estimate from [TextTokens], which is high on purpose. English prose has four
// to five bytes per token, so the result assumes four and a half.
func Likely(estimate int64) int64 { return estimate - estimate/9 }

// content is an amount of model input or output.
type content struct {
	bytes  int64 // decoded text
	tokens int64 // token IDs and media
}

func (c *content) add(other content) {
	c.bytes += other.bytes
	c.tokens += other.tokens
}

func (c content) estimate() int64 { return TextTokens(c.bytes) + c.tokens }

// A value is a JSON value and the content inside it.
type value struct {
	*jsonscan.Value
	content content
}

func (v value) is(text string) bool { return v.Kind == jsonscan.String && string(v.Text) == text }
func (v value) hasText() bool       { return v.Kind == jsonscan.String && v.Len > 0 }
func (v value) isArray() bool       { return v.Kind == jsonscan.Array }
func (v value) isObject() bool      { return v.Kind == jsonscan.Object }
func (v value) isTextOrArray() bool { return v.Kind == jsonscan.String || v.isArray() }

// asJSON returns the content of a value that the model reads as JSON, such as a tool schema.
func (v value) asJSON() content { return content{bytes: v.End - v.Start} }

// A meter adds up the content of JSON values, from the leaves to the root.
type meter struct {
	open []members // unfinished arrays and objects, by depth
}

// members summarises the children of one array or object.
type members struct {
	content  content
	dataLen  int64 // length of the member "data"
	typeText bool  // the member "type" is "text"
}

// measure returns a scanned value with the size of its content. It must receive every value that
// the scanner reports.
func (m *meter) measure(scanned *jsonscan.Value) value {
	if missing := scanned.Depth + 1 - len(m.open); missing > 0 {
		m.open = append(m.open, make([]members, max(missing, 8))...)
	}

	v := value{Value: scanned}
	var children members
	switch v.Kind {
	case jsonscan.String:
		v.content.bytes = v.Len
	case jsonscan.Number:
		v.content.tokens = 1
	case jsonscan.Array, jsonscan.Object:
		children = m.open[v.Depth]
		m.open[v.Depth] = members{}
		v.content = children.content
	default:
		return v
	}

	if v.Depth > 0 {
		m.open[v.Depth-1].add(v, children)
	}
	return v
}

// add counts v if its name is known to hold content. IDs, signatures and unknown kinds of media
// therefore never count as text. All APIs share the names, because gateways mix their parts.
func (m *members) add(v value, children members) {
	switch string(v.Name) {
	case "#", "content", "parts", "text", "name", "message", "delta", "output", "refusal", "transcript",
		"reasoning", "reasoning_content", "summary", "thinking",
		"tool_calls", "function", "function_call", "functionCall", "function_response", "functionResponse",
		"partial_json", "code", "executableCode", "codeExecutionResult":
		m.content.add(v.content)
	case "arguments", "args", "input", "response": // tool calls and results, with free member names
		if v.isObject() {
			v.content = v.asJSON()
		}
		m.content.add(v.content)
	case "image_url", "audio_url", "video_url", "input_audio", "inline_data", "inlineData",
		"file", "file_id", "file_url", "file_data", "fileData", "result":
		m.content.tokens += MediaTokens
	case "audio": // a spoken answer, which arrives in many chunks; its transcript counts
		m.content.add(children.content)
	case "source":
		m.content.add(anthropicSource(v, children))
	case "data":
		m.dataLen = v.Len
	case "type":
		m.typeText = v.is("text")
	}
}
