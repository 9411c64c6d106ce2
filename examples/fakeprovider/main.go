// Fakeprovider simulates the payment provider of docs/guides/payments.md. It keeps its ledger in
// memory, and sends no webhooks.
//
//	POST /charges   charges any card except "declined", which gets 402
//	POST /refunds   refunds a charged order, as often as it is asked; another order gets 402
//	GET  /charges   lists the charges whose parameters match the query, such as ?order=42
//	GET  /refunds   lists the refunds in the same way
//
// An Idempotency-Key follows the rules of https://docs.stripe.com/api/idempotent_requests. It
// returns its first result, also a decline. It gets 409 while the first call is running, and 400
// with other parameters. After a day, it counts as a new key.
package main

import (
	"encoding/json"
	"flag"
	"log"
	"net"
	"net/http"
	"net/url"
	"sync"
	"time"
)

func main() {
	address := flag.String("listen", "localhost:8083", "address to listen on")
	delay := flag.Duration("delay", 2*time.Second, "duration of a charge or a refund")
	keyLifetime := flag.Duration("key-lifetime", 24*time.Hour, "time after which an Idempotency-Key is forgotten")
	flag.Parse()
	listener, err := net.Listen("tcp", *address)
	if err != nil {
		log.Fatal(err)
	}
	log.Print("serving on ", listener.Addr())
	server := &http.Server{Handler: newProvider(*delay, *keyLifetime), ReadTimeout: time.Minute}
	log.Fatal(server.Serve(listener))
}

type provider struct {
	delay, keyLifetime time.Duration

	mu     sync.Mutex
	calls  map[string]*call        // by Idempotency-Key
	ledger map[string][]url.Values // parameters of the successful calls, by path
}

type call struct {
	request string // path and parameters
	started time.Time
	status  int // result for a repeated call
}

func newProvider(delay, keyLifetime time.Duration) http.Handler {
	p := &provider{delay: delay, keyLifetime: keyLifetime, calls: map[string]*call{}, ledger: map[string][]url.Values{}}
	mux := http.NewServeMux()
	for _, path := range []string{"/charges", "/refunds"} {
		mux.HandleFunc("POST "+path, p.create)
		mux.HandleFunc("GET "+path, p.list)
	}
	return mux
}

// create finishes its work even if the caller disconnects.
func (p *provider) create(w http.ResponseWriter, r *http.Request) {
	if r.ParseForm() != nil || r.Form.Get("order") == "" {
		http.Error(w, "the request needs a form with an order", http.StatusBadRequest)
		return
	}
	request := r.URL.Path + "?" + r.Form.Encode()
	first, status := p.begin(r.Header.Get("Idempotency-Key"), request)
	log.Print("POST ", request)
	if first != nil {
		time.Sleep(p.delay)
		status = p.finish(first, r.URL.Path, r.Form)
	}
	w.WriteHeader(status)
}

// begin returns a new call. If the key is known, it returns nil and the status of the response.
func (p *provider) begin(key, request string) (first *call, status int) {
	p.mu.Lock()
	defer p.mu.Unlock()
	known := p.calls[key]
	switch {
	case key == "" || known == nil || time.Since(known.started) >= p.keyLifetime:
		p.calls[key] = &call{request, time.Now(), http.StatusConflict}
		return p.calls[key], 0
	case known.request != request:
		return nil, http.StatusBadRequest
	}
	return nil, known.status
}

func (p *provider) finish(c *call, path string, params url.Values) (status int) {
	p.mu.Lock()
	defer p.mu.Unlock()
	accepted := params.Get("card") != "declined"
	if path == "/refunds" {
		accepted = len(p.find("/charges", url.Values{"order": params["order"]})) > 0
	}
	c.status = http.StatusPaymentRequired
	if accepted {
		c.status = http.StatusOK
		p.ledger[path] = append(p.ledger[path], params)
	}
	return c.status
}

func (p *provider) list(w http.ResponseWriter, r *http.Request) {
	p.mu.Lock()
	found := p.find(r.URL.Path, r.URL.Query())
	p.mu.Unlock()
	w.Header().Set("Content-Type", "application/json")
	_ = json.NewEncoder(w).Encode(found)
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
