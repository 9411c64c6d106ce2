package modelapi

import (
	"bytes"
	"encoding/json"
	"fmt"
)

// A Failure is the reason why a stream ends early.
type Failure struct {
	Status          int
	Reason, Message string
	Body            []byte // data of the event, unless the API has its own format
}

// ErrorEvent returns a server-sent event that the clients of api report as an error.
func ErrorEvent(api API, f Failure) []byte {
	data := bytes.ReplaceAll(bytes.TrimSpace(f.Body), []byte("\n"), []byte("\ndata: "))
	switch api {
	case Vercel:
		data = fmt.Appendf(nil, `{"type":"error","errorText":%s}`, quote(f.Reason+": "+f.Message))
	case Gemini:
		// Google's Go client expects the error without a field name, and other clients skip such a
		// line. Google's JavaScript client skips an event that has a name.
		data = fmt.Appendf(nil, `{"error":{"code":%d,"message":%s,"status":%s}}`, f.Status, quote(f.Message), quote(f.Reason))
		return fmt.Appendf(nil, "%s\n\ndata: %[1]s\n\n", data)
	}
	return fmt.Appendf(nil, "event: error\ndata: %s\n\n", data)
}

func quote(s string) []byte {
	quoted, _ := json.Marshal(s) // cannot fail for a string
	return quoted
}
