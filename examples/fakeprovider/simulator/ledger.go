package simulator

import (
	"net/http"
	"net/url"
)

// These are the parts of the ledger, and also their paths.
const (
	charges = "/charges"
	refunds = "/refunds"
)

func requireOrder(next http.Handler) http.HandlerFunc {
	return func(w http.ResponseWriter, r *http.Request) {
		if err := r.ParseForm(); err != nil || r.Form.Get("order") == "" {
			http.Error(w, "the request needs a form with an order", http.StatusBadRequest)
			return
		}
		next.ServeHTTP(w, r)
	}
}

// addEntry makes a charge or a refund without an intent.
func (p *provider) addEntry(r *http.Request) response {
	accepted := r.Form.Get("card") != "declined"
	if r.URL.Path == refunds {
		accepted = len(p.find(charges, url.Values{"order": r.Form["order"]})) > 0
	}
	if !accepted {
		return response{status: http.StatusPaymentRequired}
	}
	p.ledger[r.URL.Path] = append(p.ledger[r.URL.Path], r.Form)
	return response{status: http.StatusOK}
}

func (p *provider) listEntries(w http.ResponseWriter, r *http.Request) {
	p.mu.Lock()
	found := p.find(r.URL.Path, r.URL.Query())
	p.mu.Unlock()
	response{http.StatusOK, found}.send(w)
}

// find returns the entries of the ledger that match the query. The caller must hold p.mu.
func (p *provider) find(path string, query url.Values) []url.Values {
	found := []url.Values{}
	for _, entry := range p.ledger[path] {
		if matches(entry, query) {
			found = append(found, entry)
		}
	}
	return found
}

func matches(entry, query url.Values) bool {
	for name := range query {
		if entry.Get(name) != query.Get(name) {
			return false
		}
	}
	return true
}
