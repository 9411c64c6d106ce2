package blocks_test

import (
	"fmt"
	"math/rand/v2"
	"strings"
	"testing"

	"github.com/stretchr/testify/assert"
	"github.com/stretchr/testify/require"

	"github.com/reqlock/reqlock/internal/response/blocks"
)

func TestElasticLimit(t *testing.T) {
	limit := blocks.Limit{Bytes: 1 << 20, Elastic: true}
	for name, tt := range map[string]struct{ randomBytes, allowed int }{
		"size":        {0, blocks.MaxBody},
		"stored size": {blocks.MaxSize / 3, 3 * blocks.MaxStored},
		"ratio":       {blocks.MaxSize * 2 / 3, 1 << 20},
	} {
		block := make([]byte, blocks.MaxSize)
		_, _ = rand.NewChaCha8([32]byte{}).Read(block[:tt.randomBytes])

		var b blocks.Buffer
		for limit.Allows(&b) {
			b.Write(block)
			b.Pack(b.Size())
		}
		assert.InEpsilon(t, tt.allowed, b.Size(), 0.1, name)

		b.CloseBlock()
		b.Drop(len(b.Blocks()))
		assert.Zero(t, b.Memory(), name)
	}
}

// Compress reuses its latest result for an equal block. If it did that for a different block, one
// user would get the response of another.
func TestCompressKeepsBlocksOfEqualLengthApart(t *testing.T) {
	padding := strings.Repeat("token ", blocks.MinCompressed)
	for user := range 20 { // The memo is in a sync.Pool, which can drop it between two calls.
		body := fmt.Sprintf("%s user %02d %s", padding, user, padding)
		block := blocks.Block{Size: len(body), Data: []byte(body)}.Compress()
		require.True(t, block.Compressed())
		got, err := blocks.Join([]blocks.Block{block})
		require.NoError(t, err)
		require.True(t, body == string(got.Data), "user %d got the body of another user", user)
	}
}

// A block that Parse accepts either yields all its bytes or fails.
func FuzzParse(f *testing.F) {
	var b blocks.Buffer
	b.Write(strings.Repeat("token ", 500))
	b.Flush()
	f.Add(string(b.Blocks()[0].Append(nil)))
	f.Add(string(b.Blocks()[0].Compress().Append(nil)))
	f.Add("\x02\x01\x02\x03hi") // a flush point after the end
	f.Add("\x03\x00\x02hi")     // no Zstandard frame
	f.Add("\x02\x01\x02\x80hi") // an incomplete flush point
	// A flush point with more than 64 bits.
	f.Add("\x02\x0b\x02" + strings.Repeat("\xff", 11) + "hi")

	f.Fuzz(func(t *testing.T, stored string) {
		block, _, err := blocks.Parse(stored)
		size := 0
		if err == nil {
			err = new(blocks.Cursor).Each(block, func(p []byte, _ bool) error {
				size += len(p)
				return nil
			})
		}
		if err != nil {
			require.ErrorIs(t, err, blocks.ErrDamaged)
		} else {
			require.Equal(t, block.Size, size)
		}
	})
}

// The Buffers mostly get the same events. Some get them in one write, and some get another event.
func TestSharingBuffersKeepTheirOwnBytes(t *testing.T) {
	random := rand.New(rand.NewPCG(1, 2))
	for range 50 {
		shared := new(blocks.Shared)
		buffers := [3]blocks.Buffer{{Shared: shared}, {Shared: shared}, {Shared: shared}}
		var want [3]strings.Builder

		for range 60 {
			event := strings.Repeat(fmt.Sprint(random.IntN(3)), 200)
			for _, i := range random.Perm(len(buffers)) {
				writes := []string{event, event}
				switch random.IntN(40) {
				case 0:
					writes[0] = strings.Repeat("x", len(event))
				case 1, 2, 3:
					writes = []string{event + event}
				}
				for _, p := range writes {
					buffers[i].Write(p)
					want[i].WriteString(p)
				}
			}
		}

		for i, b := range buffers {
			var got []byte
			for _, block := range b.Blocks() {
				got = append(got, block.Data...)
			}
			require.True(t, want[i].String() == string(got), "bytes of buffer %d", i)
			require.GreaterOrEqual(t, b.Memory(), b.Size())

			b.CloseBlock()
			b.Drop(len(b.Blocks()))
			require.Zero(t, b.Memory())
		}
	}
}

func TestBuffersWithTheSameBytesUseOneArray(t *testing.T) {
	shared := new(blocks.Shared)
	first, second := blocks.Buffer{Shared: shared}, blocks.Buffer{Shared: shared}
	for range 10 {
		first.Write("one")
		first.Write("two")
		second.Write("onetwo")
		require.Same(t, &first.Blocks()[0].Data[0], &second.Blocks()[0].Data[0])
	}
}
