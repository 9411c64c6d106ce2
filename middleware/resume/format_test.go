package resume_test

import (
	"fmt"
	"testing"

	"github.com/redis/go-redis/v9"
	"github.com/stretchr/testify/require"

	"github.com/reqlock/reqlock/internal/testkit/redistest"
)

// The names and frames are those of format 1. They must not change, because new processes serve
// the streams of old processes during a rolling upgrade.
func TestStoredFormat(t *testing.T) {
	t.Parallel()
	const owner, run = "reqlock:{c}:resume:vpAAGUm13tBtNVs8pwCIAqar_JQb_zeALLjVJ_Kqzj0", "J36V6VO6JKSSDQ6F"
	rdb := redistest.Start(t).Client()
	for i, frame := range []string{
		"H(\x7f\x03\x01\x01\x04Head\x01\xff\x80\x00\x01\x02\x01\x06Status\x01\x04\x00\x01\x06Header\x01\xff\x82\x00\x00\x00\x13\xff\x81\x05\x01\x01\aChanges\x01\xff\x82\x00\x00\x00\xff\x9f\xff\x80\x01\xfe\x01\x90\x01\xff\x95:\xff\x83\x03\x01\x01\vwireChanges\x01\xff\x84\x00\x01\x03\x01\x03Set\x01\xff\x88\x00\x01\x05Added\x01\xff\x88\x00\x01\aDeleted\x01\xff\x86\x00\x00\x00\x17\xff\x87\x04\x01\x01\x06Header\x01\xff\x88\x00\x01\f\x01\xff\x86\x00\x00\f\xff\x85\x02\x01\x02\xff\x86\x00\x01\f\x00\x004\xff\x84\x01\x02\aX-Model\x01\x05small\fContent-Type\x01\x11text/event-stream\x00\x00",
		"bid: J36V6VO6JKSSDQ6F:1\ndata: one\n\nid: J36V6VO6JKSSDQ6F:2\ndata: two\n\n",
		"bid: \ndata: three\n\ndata: four\nid: J36V6VO6JKSSDQ6F:4\n\ndata: five\nid: J36V6VO6JKSSDQ6F:5\n\n", // An empty ID has a position.
		"e\x17\xff\x87\x04\x01\x01\x06Header\x01\xff\x88\x00\x01\f\x01\xff\x86\x00\x00\f\xff\x85\x02\x01\x02\xff\x86\x00\x01\f\x00\x00\x04\xff\x88\x00\x00",
	} {
		entry := redis.XAddArgs{Stream: owner + ":" + run, ID: fmt.Sprintf("%d-0", i+1), Values: []string{"", frame}}
		require.NoError(t, rdb.XAdd(t.Context(), &entry).Err())
	}
	p := setup{redis: rdb}.start(t)

	resumed := p.get(run + ":1")
	resumed.expect("two", "three", "four", "five")
	require.Empty(t, resumed.rest())
	require.Equal(t, "small", resumed.response().Header.Get("X-Model"))
	p.get(run + ":4").expect("five")

	require.NoError(t, rdb.MSet(t.Context(), owner, run, owner+":"+run+":running", "0").Err())
	p.get("").expect("one", "two")
}
