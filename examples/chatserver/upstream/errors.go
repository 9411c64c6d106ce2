package upstream

import (
	"errors"
	"log/slog"
	"net"
	"net/http"
	"slices"

	"github.com/tidwall/gjson"

	"github.com/reqlock/reqlock/examples/chatserver/chatapi"
)

// gatewayErrors are the statuses after which the model may have run.
var gatewayErrors = []int{502, 504, 520, 521, 522, 523, 524}

// forbidRetry keeps the browser client and OpenAI's SDKs from repeating a request that the provider
// may have charged for. An X-Should-Retry from the upstream takes precedence.
func forbidRetry(w http.ResponseWriter, r *http.Request) {
	if r.Method == http.MethodPost && w.Header().Get("X-Should-Retry") == "" {
		w.Header().Set("X-Should-Retry", "false")
	}
}

// writeNetworkError responds when no complete upstream response has arrived.
func writeNetworkError(w http.ResponseWriter, r *http.Request, err error) {
	if r.Context().Err() != nil {
		chatapi.WriteCancelled(w, r)
		return
	}
	slog.Error("upstream request failed", "err", err)
	op, ok := errors.AsType[*net.OpError](err)
	neverSent := ok && op.Op == "dial"
	if !neverSent {
		forbidRetry(w, r)
	}
	if timeout, ok := errors.AsType[net.Error](err); ok && timeout.Timeout() {
		chatapi.WriteError(w, &chatapi.Error{Status: http.StatusGatewayTimeout, Message: "The upstream did not respond in time.", Code: "upstream_timeout"})
		return
	}
	chatapi.WriteError(w, &chatapi.Error{Status: http.StatusBadGateway, Message: "The upstream cannot be reached.", Code: "upstream_unreachable"})
}

// relayError forwards an error in OpenAI's format. It replaces any other body,
// such as a proxy's HTML page, because the client's SDK could not read it.
func relayError(w http.ResponseWriter, resp *http.Response, body []byte) {
	status := resp.StatusCode
	if status < 400 {
		status = http.StatusBadGateway
	}
	if slices.Contains(gatewayErrors, status) {
		forbidRetry(w, resp.Request)
	}
	if gjson.ValidBytes(body) && gjson.GetBytes(body, "error").IsObject() {
		chatapi.WriteBody(w, resp.StatusCode, body)
		return
	}

	slog.Error("upstream response is not in OpenAI's format; check -upstream", "url", resp.Request.URL, "status", resp.Status)
	message := "The upstream failed with " + resp.Status + "."
	if status == http.StatusNotFound {
		message += " Check the model's name, and the base URL in -upstream, which usually ends with /v1."
	}
	chatapi.WriteError(w, &chatapi.Error{Status: status, Message: message, Code: "upstream_failed"})
}

// writeUnauthorized explains an upstream 401. Otherwise users would assume that
// their own key is wrong, and the upstream's message could reveal part of ours.
func (rl *Relay) writeUnauthorized(w http.ResponseWriter) {
	message := "The upstream rejected this server's API key."
	if rl.apiKey == "" {
		message = "The upstream requires an API key, but this server has none."
	}
	message += " Set it with -api-key or OPENAI_API_KEY. The client's key is not forwarded."
	slog.Error("upstream rejected the API key; check -api-key and OPENAI_API_KEY", "given", rl.apiKey != "")
	w.Header().Set("X-Should-Retry", "false")
	chatapi.WriteError(w, &chatapi.Error{Status: http.StatusUnauthorized, Message: message, Code: "invalid_api_key"})
}
