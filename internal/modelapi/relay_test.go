package modelapi_test

import (
	"strings"
	"testing"

	"github.com/stretchr/testify/require"
)

func TestHideUsage(t *testing.T) {
	const azure = `data: {"choices":[],"prompt_filter_results":[{"prompt_index":0}],"usage":null}` + "\n\n"
	tests := []struct{ name, stream, want string }{
		{"usage", first + hi + stop + used + done, first + hi + stop + done},
		{"none", first + hi + stop + done, first + hi + stop + done},
		{"alone", used, ""},
		{"choices are null", `data: {"choices":null,"usage":{}}` + "\n\n" + done, done},
		{"no choices", `data: {"usage":{"total_tokens":1}}` + "\n\n", `data: {"usage":{"total_tokens":1}}` + "\n\n"},
		{"with choices", `data: {"choices":[{}],"usage":{"total_tokens":1}}` + "\n\n", `data: {"choices":[{}],"usage":{"total_tokens":1}}` + "\n\n"},
		{"no usage", azure + hi + done, azure + hi + done},
		{"other fields", "id: 1\nevent: x\n" + used + "id: 2\n" + done, "id: 2\n" + done},
		{"more empty lines", hi + "\n\n" + used + "\n" + done, hi + "\n\n" + "\n" + done},
		{"comments", ": a\n\n: b\n" + used + ": c\n" + strings.TrimSuffix(used, "\n") + ": d\n\n" + done, ": a\n\n: b\n: c\n" + done},
		{"several lines", "data: {\"choices\":\ndata:[],\ndata: \"usage\":{}}\n\n" + done, done},
		{"space in it", "data:  { \"usage\" : { } , \"choices\" : [ ] } \n\n" + done, done},
		{"byte order mark", "\ufeff" + used + done, done},
		{"not ended", hi + strings.TrimSuffix(used, "\n"), hi + strings.TrimSuffix(used, "\n")},
		{"responses", created + textDelta + completed, created + textDelta + completed},
		{"no JSON", "data: {\"choices\":[],\"usage\":{}\n\n", "data: {\"choices\":[],\"usage\":{}\n\n"},
		{"in text", `data: {"choices":[{"delta":{"content":"{\"choices\":[],\"usage\":{}}"}}]}` + "\n\n", `data: {"choices":[{"delta":{"content":"{\"choices\":[],\"usage\":{}}"}}]}` + "\n\n"},
		{"nothing", "", ""},
	}
	for _, tt := range tests {
		for _, end := range []struct{ name, end string }{{"LF", "\n"}, {"CRLF", "\r\n"}, {"CR", "\r"}} {
			t.Run(tt.name+"/"+end.name, func(t *testing.T) {
				with, want := strings.ReplaceAll(tt.stream, "\n", end.end), strings.ReplaceAll(tt.want, "\n", end.end)
				c, w, r := stream(t, true)
				write(t, w, with)
				r.End()
				require.Equal(t, want, c.body.String())
				c, w, r = stream(t, false)
				write(t, w, with)
				r.End()
				require.Equal(t, with, c.body.String())
			})
		}
	}
}

func TestRelayForwardsEachEventWhenItEnds(t *testing.T) {
	c, w, _ := stream(t, true)
	for _, event := range []string{": ping\n", hi, stop, done} {
		before := c.body.String()
		write(t, w, event[:len(event)-1])
		require.Equal(t, before, c.body.String())
		write(t, w, "\n")
		require.Equal(t, before+event, c.body.String())
	}
}
