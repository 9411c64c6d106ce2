package examples_test

import (
	"crypto/x509"
	"encoding/pem"
	"net"
	"net/http"
	"net/http/httptest"
	"os"
	"os/exec"
	"path/filepath"
	"strings"
	"testing"

	"github.com/stretchr/testify/assert"
	"github.com/stretchr/testify/require"

	"github.com/reqlock/reqlock/internal/testkit/proctest"
	"github.com/reqlock/reqlock/internal/testkit/redistest"
)

func TestChatDoesNotStartWithAnInvalidVariable(t *testing.T) {
	for env, want := range map[string]string{
		"OPENAI_MODEL=other":                           "set OPENAI_INPUT_PRICE",
		"OPENAI_INPUT_PRICE=1":                         "set OPENAI_OUTPUT_PRICE",
		"OPENAI_INPUT_PRICE=0,5 OPENAI_OUTPUT_PRICE=1": "set OPENAI_INPUT_PRICE",
		"OPENAI_INPUT_PRICE=1 OPENAI_OUTPUT_PRICE=-1":  "set OPENAI_OUTPUT_PRICE",
		"OPENAI_INPUT_PRICE=NaN OPENAI_OUTPUT_PRICE=1": "set OPENAI_INPUT_PRICE",
		"OPENAI_INPUT_PRICE=Inf OPENAI_OUTPUT_PRICE=1": "set OPENAI_INPUT_PRICE",
		`OPENAI_BASE_URL= OPENAI_API_KEY="secret"`:     "remove the quotes from OPENAI_API_KEY",
		`REDIS_ADDR='redis://:secret@localhost:0'`:     "remove the quotes from REDIS_ADDR",
		"OPENAI_BASE_URL=localhost:0/v1":               "set OPENAI_BASE_URL",
		"REDIS_ADDR=default:secret@localhost:0":        "set REDIS_ADDR",
		"REDIS_ADDR=localhost:0,password=secret":       "set REDIS_ADDR",
		"REDIS_ADDR=redis://:secret%@localhost:0":      "set REDIS_ADDR",
		"REDIS_ADDR=redis://:0/secret@localhost:0":     "set REDIS_ADDR",
		"REDIS_ADDR=redis://:0#secret@localhost:0":     "set REDIS_ADDR",
	} {
		t.Run(env, func(t *testing.T) {
			cmd := exec.Command(buildExample(t, "chat"))
			cmd.Env = append([]string{"OPENAI_BASE_URL=http://localhost:0", "ADDR=localhost:0"}, strings.Fields(env)...)

			process := proctest.Start(t, cmd)
			_, err := process.Await(t.Context(), "serving on")
			require.Error(t, err, "the service has started")
			assert.Equal(t, 1, process.ExitCode())
			assert.Contains(t, process.Output(), want)
			assert.NotContains(t, process.Output(), "secret")
		})
	}
}

func TestChatWarnsAboutValuesThatCanStillWork(t *testing.T) {
	_, p := startChatPod(t, "OPENAI_INPUT_PRICE=1", "OPENAI_OUTPUT_PRICE=0.00000025", `OPENAI_API_KEY="none"`)
	assert.Contains(t, p.Output(), "warning: OPENAI_OUTPUT_PRICE looks like the price of one token")
	assert.Contains(t, p.Output(), "warning: remove the quotes from OPENAI_API_KEY")
}

func TestChatTrimsItsVariables(t *testing.T) {
	s := &site{t: t, calls: make(chan modelCall, 1)}
	model := serve(t, http.HandlerFunc(s.serveModel))
	p := startPod(t, buildExample(t, "chat"), "REDIS_ADDR="+redistest.Start(t).Addr()+"\n", "OPENAI_BASE_URL="+model.URL+"\r\n",
		"OPENAI_API_KEY=test\n", "OPENAI_MODEL= other ", "OPENAI_INPUT_PRICE=1\n", "OPENAI_OUTPUT_PRICE=1\n")
	call, _ := s.exchange(p, "1", "hi", func(c modelCall) { c.finish("one") })
	assert.Equal(t, "other", call.body.Get("model").Str)
}

func TestChatConnectsToARedisURL(t *testing.T) {
	tlsAddr := redistest.FreeAddr(t)
	_, tlsPort, err := net.SplitHostPort(tlsAddr)
	require.NoError(t, err)
	keyPair := writeKeyPair(t)
	srv := redistest.Start(t, "user chat on >secret/1 ~* &* +@all",
		"tls-port "+tlsPort, "tls-cert-file "+keyPair, "tls-key-file "+keyPair, "tls-auth-clients no")
	require.NoError(t, srv.Client().ConfigSet(t.Context(), "requirepass", "other").Err())

	for chat, url := range map[string]string{
		"plain": "redis://chat:secret%2F1@" + srv.Addr(),
		"tls":   "rediss://chat:secret%2F1@" + tlsAddr + "?skip_verify=true", // macOS ignores SSL_CERT_FILE.
	} {
		s, p := startChatPod(t, "REDIS_ADDR="+url)
		assert.Equal(t, []string{`["hi"]`}, s.prompts(p, chat, "hi"))
		assert.NotContains(t, p.Output(), "secret")
	}
}

// writeKeyPair returns the path of a PEM file with the certificate and the key of httptest.
func writeKeyPair(t *testing.T) string {
	srv := httptest.NewTLSServer(nil)
	srv.Close()
	key, err := x509.MarshalPKCS8PrivateKey(srv.TLS.Certificates[0].PrivateKey)
	require.NoError(t, err)

	data := pem.EncodeToMemory(&pem.Block{Type: "CERTIFICATE", Bytes: srv.Certificate().Raw})
	data = append(data, pem.EncodeToMemory(&pem.Block{Type: "PRIVATE KEY", Bytes: key})...)
	path := filepath.Join(t.TempDir(), "redis.pem")
	require.NoError(t, os.WriteFile(path, data, 0o600))
	return path
}
