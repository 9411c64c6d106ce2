package simulator

import (
	"crypto/rand"
	_ "embed"
	"net/http"
)

//go:embed challenge.html
var challengePage []byte

const challengeEnded = "This challenge has ended. Please return to the shop."

// A challenge is the bank's page for 3-D Secure. It ends when the payer answers, or when another card is tried.
type challenge struct{ id, url, returnURL string }

// openChallenge starts a challenge for the confirmation r. The caller must hold p.mu.
func (p *provider) openChallenge(in *intent, r *http.Request) {
	id := rand.Text()
	in.status = requiresAction
	in.challenge = challenge{id: id, url: "http://" + r.Host + "/challenges/" + id, returnURL: r.Form.Get("return_url")}
	p.challenges[id] = in
}

func (p *provider) showChallenge(w http.ResponseWriter, r *http.Request) {
	p.mu.Lock()
	_, open := p.challenges[r.PathValue("id")]
	p.mu.Unlock()
	if !open {
		http.Error(w, challengeEnded, http.StatusGone)
		return
	}
	w.Header().Set("Content-Type", "text/html; charset=utf-8")
	_, _ = w.Write(challengePage)
}

func (p *provider) answerChallenge(w http.ResponseWriter, r *http.Request) {
	returnURL, wasOpen := p.closeChallenge(r.PathValue("id"), r.FormValue("answer") == "approve")
	if !wasOpen {
		http.Error(w, challengeEnded, http.StatusGone)
		return
	}
	http.Redirect(w, r, returnURL, http.StatusSeeOther)
}

func (p *provider) closeChallenge(id string, approved bool) (returnURL string, wasOpen bool) {
	p.mu.Lock()
	defer p.mu.Unlock()
	in := p.challenges[id]
	if in == nil {
		return "", false
	}
	delete(p.challenges, id)
	if approved {
		p.askBank(in)
	} else {
		p.decline(in, authenticationFailed)
	}
	return in.challenge.returnURL, true
}
