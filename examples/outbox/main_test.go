package main

import (
	"strings"
	"testing"

	"github.com/stretchr/testify/assert"
	"github.com/stretchr/testify/require"

	"github.com/reqlock/reqlock/internal/testkit/pgtest"
)

func TestDemoShowsOneCreditAndOneMessage(t *testing.T) {
	var out strings.Builder
	require.NoError(t, run(t.Context(), pgtest.Database(t), &out))

	assert.Equal(t, 3, strings.Count(out.String(), "status 204\n"))
	assert.Contains(t, out.String(), "balance: 500 cents, rows in the outbox: 1\nqueued: invoice:send inv_1\n")
}
