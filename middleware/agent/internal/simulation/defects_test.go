//go:build soak

package simulation_test

import (
	"encoding/json"
	"os"
	"os/exec"
	"path/filepath"
	"slices"
	"strings"
	"testing"

	"github.com/stretchr/testify/assert"
	"github.com/stretchr/testify/require"
)

// TestPlantedDefectsAreFound runs the default tier's simulation on engines that each lack one protection.
func TestPlantedDefectsAreFound(t *testing.T) {
	for _, defect := range []struct {
		name, file string
		changes    []string // pairs of an old and a new text
		violation  string
	}{
		{"an effect's record has the ID of its call", "state.go", []string{"next.Name, s.results[next.Name])", "next.ID, 0)"}, "acts twice"},
		{"a Stop only interrupts", "stop.go", []string{"isNew = true", "if a.interrupt(ctx, ref); true { return errNothingToStop }"}, "starts after the confirmed Stop"},
		{"a lost Stop stays lost", "stop.go", []string{"state == records.Absent", "state == records.Absent || true"}, "starts after the confirmed"},
		{"a saved start is ignored", "call.go", []string{"startedBefore := c.starts > 0", "startedBefore := false"}, "acts twice"},
		{"a tool runs outside once.Do", "call.go", []string{"r.attemptOnce(t, c)", "r.attempt(t, c)"}, "acts twice"},
		{"a step is saved on top of another run's", "run.go", []string{"r.chat.steps != steps", "false", "r.chat.steps > steps+1", "steps < 0"}, "is a stale answer"},
		{"only the staff's tools need approval", "toolcheck.go", []string{"t.staff || !t.skipApproval", "t.staff"}, "acts without its approval"},
		{"a rest leaves the backlog before OnRest returns", "rest.go", []string{"From: s.version, Attempts: attempts + 1", "From: s.version + 1"}, "OnRest has never accepted"},
	} {
		t.Run(defect.name, func(t *testing.T) {
			overlay := writeOverlay(t, defect.file, defect.changes)
			output, err := exec.Command("go", "test", "-overlay", overlay, "-vet=off", "-failfast", "-run", "^TestPromisesHoldUnderFaults$").CombinedOutput()

			require.Error(t, err, "the simulation has passed")
			assert.Regexp(t, "VIOLATION: .*"+defect.violation, string(output))
		})
	}
}

// writeOverlay returns the path of an overlay that changes one file of package agent.
func writeOverlay(t *testing.T, file string, changes []string) string {
	original := must(filepath.Abs(filepath.Join("..", "..", file)))
	source := string(must(os.ReadFile(original)))
	for change := range slices.Chunk(changes, 2) {
		require.Equal(t, 1, strings.Count(source, change[0]), "places with %q", change[0])
		source = strings.Replace(source, change[0], change[1], 1)
	}

	dir := t.TempDir()
	changed := filepath.Join(dir, file)
	require.NoError(t, os.WriteFile(changed, []byte(source), 0o600))
	overlay := filepath.Join(dir, "overlay.json")
	require.NoError(t, os.WriteFile(overlay, must(json.Marshal(map[string]any{"Replace": map[string]string{original: changed}})), 0o600))
	return overlay
}
