//go:build soak

package main

import (
	"fmt"
	"io"
	"net/http"
	"net/http/httptest"
	"os"
	"path/filepath"
	"strings"
	"testing"

	"github.com/stretchr/testify/assert"
	"github.com/stretchr/testify/require"
)

// Version 0.22.0 of x/sync needs Go 1.25, and version 0.25.0 needs Go 1.26.
const affected = "golang.org/x/sync"

func TestFailsOnlyForAFixThatTheModuleCanRequire(t *testing.T) {
	module := newModule(t)
	database := t.TempDir()
	writeAdvisory(t, database, "GO-0000-0001", `,{"fixed":"0.25.0"}`)
	writeAdvisory(t, database, "GO-0000-0002", "")

	var notes strings.Builder
	require.NoError(t, check(&notes, module, "file://"+database))
	assert.Contains(t, notes.String(), "GO-0000-0001 is fixed in golang.org/x/sync@v0.25.0, which needs go1.26")
	assert.Contains(t, notes.String(), "GO-0000-0002 in golang.org/x/sync has no fix")

	writeAdvisory(t, database, "GO-0000-0003", `,{"fixed":"0.22.0"}`)
	assert.EqualError(t, check(io.Discard, module, "file://"+database), "GO-0000-0003 is fixed in golang.org/x/sync@v0.22.0")
}

func TestFailsIfTheDatabaseStopsResponding(t *testing.T) {
	onlyExists := httptest.NewServer(http.HandlerFunc(func(w http.ResponseWriter, r *http.Request) {
		if r.Method != http.MethodHead {
			panic(http.ErrAbortHandler)
		}
	}))
	defer onlyExists.Close()

	assert.ErrorContains(t, check(io.Discard, newModule(t), onlyExists.URL), "fetching vulnerabilities")
}

// newModule returns a module for Go 1.25 that imports an old version of the affected module.
func newModule(t *testing.T) string {
	dir := t.TempDir()
	write(t, dir, "go.mod", "module example.com/m\ngo 1.25.0\nrequire "+affected+" v0.10.0\n")
	write(t, dir, "m.go", "package m\nimport _ \""+affected+"/errgroup\"\n")
	_, err := runGo(dir, "mod", "tidy")
	require.NoError(t, err)
	return dir
}

func writeAdvisory(t *testing.T, database, id, fixedEvent string) {
	const entry = `{"id":%q,"affected":[{"package":{"name":%q,"ecosystem":"Go"},
		"ranges":[{"type":"SEMVER","events":[{"introduced":"0"}%s]}]}]}`
	write(t, database, id+".json", fmt.Sprintf(entry, id, affected, fixedEvent))
}

func write(t *testing.T, dir, name, text string) {
	require.NoError(t, os.WriteFile(filepath.Join(dir, name), []byte(text), 0o600))
}
