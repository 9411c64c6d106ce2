package inspect

import (
	"crypto/sha256"
	_ "embed"
	"encoding/base64"
	"encoding/json"
	"html/template"
	"maps"
	"net/http"
	"net/url"
	"strings"
)

var (
	//go:embed page.html
	pageSource string
	//go:embed page.css
	styleSource string

	// A vendor folder can have CRLF line endings, but a browser hashes the style with LF.
	style = strings.ReplaceAll(styleSource, "\r\n", "\n")

	pageTemplate = template.Must(template.New("page").Funcs(template.FuncMap{"link": link}).Parse(pageSource))

	styleHash      = sha256.Sum256([]byte(style))
	securityPolicy = "default-src 'none'; img-src data:; base-uri 'none'; form-action 'self'; frame-ancestors 'none'; " +
		"style-src 'sha256-" + base64.StdEncoding.EncodeToString(styleHash[:]) + "'"
)

// A view is the data of page.html.
type view struct {
	List            keyList
	Params          url.Values
	Actions, Hidden bool
}

func (view) Style() template.CSS { return template.CSS(style) }
func (v view) Notice() string    { return notices[result(v.Params.Get("result"))] }

// link returns a relative URL in which one parameter is replaced, or removed if value is
// empty. It drops the result of an earlier action.
func link(params url.Values, name, value string) string {
	params = maps.Clone(params)
	params.Del("result")
	params.Del(name)
	if value != "" {
		params.Set(name, value)
	}
	return "?" + params.Encode()
}

func setSecurityHeaders(header http.Header) {
	header.Set("Cache-Control", "no-store")
	header.Set("Content-Security-Policy", securityPolicy)
	header.Set("X-Content-Type-Options", "nosniff")
}

func wantsJSON(r *http.Request) bool {
	return r.URL.Query().Get("format") == "json" || strings.Contains(r.Header.Get("Accept"), "application/json")
}

func writePage(w http.ResponseWriter, v view) {
	w.Header().Set("Content-Type", "text/html; charset=utf-8")
	_ = pageTemplate.Execute(w, v) // fails only if the client has disconnected
}

func writeJSON(w http.ResponseWriter, status int, body any) {
	w.Header().Set("Content-Type", "application/json")
	w.WriteHeader(status)
	_ = json.NewEncoder(w).Encode(body) // fails only if the client has disconnected
}

func writeError(w http.ResponseWriter, r *http.Request, status int, message string) {
	if wantsJSON(r) {
		writeJSON(w, status, map[string]string{"error": message})
		return
	}
	http.Error(w, message, status)
}
