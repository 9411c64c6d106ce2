package main

import (
	"os"
	"os/exec"
	"strings"
	"testing"

	"github.com/stretchr/testify/assert"
	"github.com/stretchr/testify/require"

	"github.com/reqlock/reqlock/internal/testkit"
	"github.com/reqlock/reqlock/internal/testkit/redistest"
	"github.com/reqlock/reqlock/internal/testkit/releasetest"
)

const programEnv = "REQLOCK_TEST_PROGRAM" // makes the test binary run as the current program

func TestMain(m *testing.M) {
	if os.Getenv(programEnv) != "" {
		main()
		return
	}
	m.Run()
}

// The second release sent all commands through the application's client, so every hook ran.
func TestClientHooksRunAsInTheSecondRelease(t *testing.T) {
	current, err := os.Executable()
	require.NoError(t, err)
	programs := map[string]string{"current": current}
	if testkit.Soak { // The released program only confirms the expected results.
		programs["released"] = releasetest.Build(t, releasetest.Get("0.2.0").Commit, "main.go")
	}
	single, cluster, unused := redistest.Start(t).Addr(), redistest.StartCluster(t).Addrs()[0], redistest.FreeAddr(t)

	for _, tt := range []struct{ client, addr, hooks string }{
		{"single", single, "dial redirect process pipeline reject"},
		{"wrapped", single, "dial redirect process pipeline reject"},
		{"used", single, "process pipeline reject"},     // The hook is added after the first lock.
		{"cluster", cluster, "process pipeline reject"}, // go-redis never calls the DialHook of a Cluster client.
		{"cluster-node", cluster, "dial process pipeline reject"},
	} {
		for hook := range strings.FieldsSeq(tt.hooks) {
			t.Run(tt.client+"/"+hook, func(t *testing.T) {
				want := "locked=true seen=true"
				if hook == "reject" {
					want = "locked=false seen=true"
				}

				for version, program := range programs {
					cmd := exec.CommandContext(t.Context(), program, tt.client, hook, tt.addr, unused)
					cmd.Env, cmd.Stderr = append(os.Environ(), programEnv+"=1"), t.Output()
					out, err := cmd.Output()
					require.NoError(t, err, version)
					assert.Equal(t, want, string(out), version)
				}
			})
		}
	}
}
