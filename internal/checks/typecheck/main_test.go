//go:build full && !premerge

package main

import (
	"os"
	"testing"

	"github.com/stretchr/testify/assert"
	"github.com/stretchr/testify/require"
)

func TestFindsAFunctionThatOnlyUnixHas(t *testing.T) {
	t.Chdir(t.TempDir())
	require.NoError(t, os.WriteFile("go.mod", []byte("module example.com/m\n"), 0o600))
	require.NoError(t, os.WriteFile("m.go", []byte("package m\nimport \"syscall\"\nfunc f() { syscall.Kill(1, 0) }\n"), 0o600))
	assert.NoError(t, check("darwin", []string{"."}))
	assert.ErrorContains(t, check("windows", []string{"."}), "m.go:3:20: undefined: syscall.Kill")
}
