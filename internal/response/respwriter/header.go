package respwriter

import (
	"net"
	"net/http"
	"reflect"
	"time"
)

const (
	maxBuffered = 8 << 10 // more bytes of a body than net/http's buffers hold

	uploadWait = 500 * time.Millisecond // net/http reads the rest of the request before it sends a header.
	headerWait = time.Second
)

// SendHeader sends the header of an HTTP/1 response that is about to be aborted, and waits at most a
// second for the client. No other goroutine may use w during the call.
//
// SendHeader bypasses outer middleware, whose Flush can be missing or can send a default 200. If that
// middleware still holds the status back, the client gets 500.
func SendHeader(w http.ResponseWriter, r *http.Request) {
	defer func() { _ = recover() }() // Flush panics if an earlier abort has hijacked the connection.

	server := innermost(w)
	state, known := stateOf(server)
	if !known || state.finished || state.size > maxBuffered {
		return
	}

	// If the end of the connection ends the body, only a reset keeps a part from looking whole.
	unchunked := server.Header().Get("Transfer-Encoding") == "identity"
	if unchunked || (!r.ProtoAtLeast(1, 1) && !state.canReset) {
		return
	}

	// Timers bound the wait, because a new deadline would undo an earlier abort.
	reads := time.AfterFunc(uploadWait, func() { FailReads(server) })
	defer reads.Stop()
	writes := FailWritesSoon(server)
	defer writes.Stop()

	if !state.hasStatus {
		// Do not wait for the upload, because timeout middleware could use the writer meanwhile.
		server.Header().Set("Connection", "close")
		server.WriteHeader(http.StatusInternalServerError)
	}
	_ = http.NewResponseController(server).Flush() // The abort follows in any case.
}

// FailWritesSoon calls [FailWrites] when the time for sending a header has passed.
func FailWritesSoon(w http.ResponseWriter) *time.Timer {
	server := innermost(w) // A router can reuse its own writer for another request.
	return time.AfterFunc(headerWait, func() { FailWrites(server) })
}

// A serverState describes a response inside net/http's HTTP/1 server.
type serverState struct {
	hasStatus bool
	size      int64 // body bytes
	finished  bool  // whether timeout middleware has already returned to the server
	canReset  bool  // whether the connection is plain TCP
}

// stateOf reads private fields, because net/http has no API for them. known is false for any other
// writer, and if a version of Go has changed the fields.
func stateOf(w http.ResponseWriter) (state serverState, known bool) {
	if reflect.TypeOf(w).String() != "*http.response" {
		return serverState{}, false
	}
	defer func() { _ = recover() }() // reflect panics if a field is missing.

	response := reflect.ValueOf(w).Elem()
	conn := response.FieldByName("conn").Elem().FieldByName("rwc").Elem()
	return serverState{
		hasStatus: response.FieldByName("wroteHeader").Bool(),
		size:      response.FieldByName("written").Int(),
		finished:  !response.FieldByName("handlerDone").IsZero(),
		canReset:  conn.Type() == reflect.TypeFor[*net.TCPConn](),
	}, true
}
