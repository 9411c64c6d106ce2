// Package resume lets a stream of server-sent events survive a reload or a dropped connection.
//
//	streams, err := resume.For(locks)
//	…
//	guard, err := middleware.NewGuard(locks, key, middleware.WithResume(streams, user),
//		middleware.WithMaxHold(10*time.Minute)) // longer than your longest answer
//	…
//	mux.Handle("POST /chats/{chat}", authenticate(httplock.Wrap(guard)(chat)))
//	mux.Handle("POST /chats/{chat}/stop", authenticate(http.HandlerFunc(guard.Stop)))
//	mux.Handle("GET /chats/{chat}/stream", authenticate(http.HandlerFunc(guard.Resume)))
//
// For a chat, preset.Chat creates the Log together with the rest of the guard.
//
// The handler is an ordinary SSE handler. The guard gives each event an ID and copies the events
// to a log in the background. The handler continues after its client has disconnected, and any
// process can serve the log. If the log fails, the connected client still gets its response.
//
// A disconnect does not stop the handler, so a stop button needs the stop route. A handler that
// cannot finish its stream must call panic(http.ErrAbortHandler), or the stream can look complete.
//
// A response is logged if it has status 200 and the type text/event-stream, and the handler does
// not compress it. The client receives each event when its closing empty line is written. The
// ResponseWriter does not implement the deprecated http.CloseNotifier.
//
// All three routes must be behind the same authentication. [Resuming] describes the responses, event
// IDs, clients and failures.
//
// [Resuming]: https://github.com/reqlock/reqlock/blob/main/docs/reference/resume.md
package resume
