package keyfuncs_test

import (
	"log/slog"
	"net/http"
	"strings"
	"testing"

	"github.com/stretchr/testify/assert"

	"github.com/reqlock/reqlock/internal/testkit"
	"github.com/reqlock/reqlock/keyfuncs"
)

const (
	signedJWT    = "eyJhbGciOiJIUzI1NiJ9.eyJzdWIiOiJhbm4ifQ.c2lnbmF0dXJl"
	encryptedJWT = "eyJhbGciOiJkaXIiLCJlbmMiOiJBMjU2R0NNIn0..aXY.Y2lwaGVydGV4dA.dGFn"
)

// captureLog collects the output of the default logger until the test ends.
func captureLog(t *testing.T) *strings.Builder {
	before := slog.Default()
	t.Cleanup(func() { slog.SetDefault(before) })

	var log strings.Builder
	slog.SetDefault(slog.New(slog.NewTextHandler(&log, nil)))
	return &log
}

func TestEachFuncWarnsOnceAboutAJWT(t *testing.T) {
	if testkit.Isolate(t) { // Bearer warns once per process.
		return
	}

	for _, tt := range []struct {
		name           string
		f              keyfuncs.Func
		header, prefix string
		hashed         string
	}{
		{"Bearer", keyfuncs.Bearer, "Authorization", "Bearer ", signedJWT},
		{"Header", keyfuncs.Header("Authorization"), "Authorization", "", "Bearer " + signedJWT},
		{"Cookie", keyfuncs.Cookie("token"), "Cookie", "token=", signedJWT},
		{"encrypted Cookie", keyfuncs.Cookie("sealed"), "Cookie", "sealed=", encryptedJWT},
	} {
		t.Run(tt.name, func(t *testing.T) {
			log := captureLog(t)
			withJWT := request(tt.header, tt.prefix+tt.hashed)
			withOpaqueToken := request(tt.header, tt.prefix+strings.Repeat("a", len(tt.hashed)))
			allocations := func(r *http.Request) float64 {
				return testing.AllocsPerRun(100, func() { _, _ = tt.f(r) })
			}
			usual := allocations(withOpaqueToken)

			is(hashOf(tt.hashed)).check(t, tt.f, withJWT)
			assert.Equal(t, usual, allocations(withJWT))

			assert.Equal(t, 1, strings.Count(log.String(), "level=WARN"))
			assert.Contains(t, log.String(), "claim")
			assert.NotContains(t, log.String(), "eyJ")
		})
	}
}

func TestFuncThatIsBuiltForEachRequestWarnsOnce(t *testing.T) {
	if testkit.Isolate(t) {
		return
	}
	log := captureLog(t)

	for range 2 {
		is(hashOf(signedJWT)).check(t, keyfuncs.Cookie("token"), request("Cookie", "token="+signedJWT))
	}
	assert.Equal(t, 1, strings.Count(log.String(), "level=WARN"))
}

func TestOpaqueTokenCausesNoWarning(t *testing.T) {
	if testkit.Isolate(t) { // An earlier warning of Bearer would hide this one.
		return
	}
	log := captureLog(t)

	for _, token := range []string{
		"sk-4f9c2a7be01d",
		"6ba7b810-9dad-11d1-80b4-00c04fd430c8",
		"key.4f9c.2a7b",
		"eyJpZCI6N30", // JSON in base64
		"pk.eyJ1IjoiYW5uIn0.2a7b",
	} {
		is(hashOf(token)).check(t, keyfuncs.Bearer, request("Authorization", "Bearer "+token))
	}
	assert.Empty(t, log.String())
}
