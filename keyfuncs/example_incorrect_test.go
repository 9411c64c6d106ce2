package keyfuncs_test

import (
	"fmt"
	"net/http"
	"net/http/httptest"

	"github.com/reqlock/reqlock/keyfuncs"
)

func fromOffice(user, session string) *http.Request {
	r := httptest.NewRequest("POST", "/messages?session="+session, nil)
	r.RemoteAddr = "203.0.113.9:49152" // one address for the whole office
	r.Header.Set("X-User-ID", user)
	return r
}

// This example compares three wrong keys with a correct one. Ann and Bob work in the same
// office. Eve tries to block Ann's session.
func ExampleFunc_incorrect() {
	for _, c := range []struct {
		name string
		key  keyfuncs.Func
	}{
		// WRONG: all users share one lock.
		{"global", keyfuncs.Const("chat")},
		// WRONG: Ann waits for Bob, because they share a NAT. A user who changes networks also
		// gets a second lock.
		{"address", keyfuncs.RemoteIP()},
		// WRONG: the client chooses the session, so Eve can block Ann by sending Ann's session
		// ID.
		{"session alone", keyfuncs.Query("session")},
		// RIGHT: the authenticated user and the name that this user has chosen.
		{"user and session", keyfuncs.Join(keyfuncs.Header("X-User-ID"), keyfuncs.Query("session"))},
	} {
		ann, _ := c.key(fromOffice("ann", "s1"))
		bob, _ := c.key(fromOffice("bob", "s2"))
		eve, _ := c.key(fromOffice("eve", "s1"))
		fmt.Printf("%-17s ann waits for bob: %-6t ann waits for eve: %t\n", c.name+",", ann == bob, ann == eve)
	}

	// Output:
	// global,           ann waits for bob: true   ann waits for eve: true
	// address,          ann waits for bob: true   ann waits for eve: true
	// session alone,    ann waits for bob: false  ann waits for eve: true
	// user and session, ann waits for bob: false  ann waits for eve: false
}
