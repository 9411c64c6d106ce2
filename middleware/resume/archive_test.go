package resume_test

import (
	"fmt"
	"net/http"
	"slices"
	"strconv"
	"strings"
	"testing"

	"github.com/stretchr/testify/assert"
	"github.com/stretchr/testify/require"

	"github.com/reqlock/reqlock/internal/testkit/redistest"
	"github.com/reqlock/reqlock/internal/testkit/sitetest"
	"github.com/reqlock/reqlock/middleware"
)

// stream runs a handler that writes the event "1" and then data. It returns the name of the run.
func (p *pod) stream(data []string) (run string) {
	handler, id := p.abandon()
	for part := range slices.Chunk(data, 1000) {
		handler.write(sitetest.Events(part))
	}
	handler.end()
	run, _, _ = strings.Cut(id, ":")
	return run
}

func TestResumeNearTheEndReadsLittleOfALongStream(t *testing.T) {
	t.Parallel()
	server := redistest.Start(t)
	p := setup{redis: server.Client()}.start(t)
	chunks := sitetest.ChatChunks(30_000)
	run := p.stream(chunks)
	whole := p.get(run + ":1")
	whole.expect(chunks...)
	assert.Empty(t, whole.rest())

	sent := func() int {
		n, err := strconv.Atoi(server.Client().InfoMap(t.Context(), "stats").Item("Stats", "total_net_output_bytes"))
		require.NoError(t, err)
		return n
	}
	before := sent()
	p.get(fmt.Sprint(run, ":", len(chunks)-3)).expect(chunks[len(chunks)-4:]...)
	assert.Less(t, sent()-before, 16<<10, "bytes that Redis sent for the last four events")
}

func TestResumeAtEachPositionOfAnArchive(t *testing.T) {
	eachStore(t, setup{}, func(t *testing.T, a, b *pod) {
		var data []string
		for i, size := range []int{9000, 9000, 10, 200_000, 10, 66_000, 66_000, 5000, 5000, 5000, 5000} {
			data = append(data, fmt.Sprint(i, strings.Repeat("x", size)))
		}
		run := a.stream(data)

		for i := range data {
			resumed := b.get(fmt.Sprint(run, ":", i+1))
			resumed.expect(data[i:]...)
			assert.Empty(t, resumed.rest())
		}

		assert.Equal(t, http.StatusNoContent, b.get(fmt.Sprint(run, ":", len(data)+1)).status())
		assert.Equal(t, http.StatusGone, b.get(fmt.Sprint(run, ":", len(data)+2)).status())
	})
}

// Each event repeats the previous one, but does not compress alone.
func TestSlowStreamIsCompressed(t *testing.T) {
	t.Parallel()
	server := redistest.Start(t)
	p := setup{redis: server.Client()}.start(t)
	handler, id := p.abandon()

	const events = 24
	reader, data := p.get(id), fmt.Sprintf("%x", sitetest.Noise(1000))
	for range events {
		handler.emit(data)
		reader.expect(data)
	}
	handler.end()
	assert.Empty(t, reader.rest())

	var used int64
	for _, name := range server.Keys("*:resume:*") {
		used += server.Client().MemoryUsage(t.Context(), name, 0).Val()
		assert.Positive(t, server.Client().TTL(t.Context(), name).Val(), name)
	}
	assert.Less(t, used, int64(events*len(data)/2))
}

func TestLostArchiveEndsWithAnErrorEvent(t *testing.T) {
	t.Parallel()
	server := redistest.Start(t)
	p := setup{redis: server.Client()}.start(t)
	chunks := sitetest.ChatChunks(200)
	id := p.stream(chunks) + ":1"
	p.get(id).expect(chunks...)

	archives := server.Keys("*:archive")
	require.Len(t, archives, 1)
	for _, segments := range []int64{2, 0} {
		require.NoError(t, server.Client().XTrimMaxLen(t.Context(), archives[0], segments).Err())
		p.get(id).expectError(middleware.Lost)
	}
}
