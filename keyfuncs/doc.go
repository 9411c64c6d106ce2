// Package keyfuncs derives lock keys from HTTP requests.
//
// A [Func] returns the key of a request. Requests with the same key run one after another, and
// requests with different keys run concurrently. Most keys combine two values with [Join]:
//
//	// One lock for each session of each user.
//	key := keyfuncs.Join(keyfuncs.Header("X-User-ID"), keyfuncs.PathValue("session"))
//
// Code without a request, such as a job, gets the same key from [Key].
//
// # Choosing a key
//
// The key should name exactly the thing that two requests must not change concurrently.
//
//   - Use the resource, such as an order or an account. If the resource belongs to one user,
//     such as a session or a cart, add the user.
//   - Take the user from your authentication, so that the client cannot choose it. Use a
//     context value, or a header that your gateway sets and removes from incoming requests.
//   - Use a value that stays the same, such as a JWT's claim "sub". The token itself changes.
//   - If the client chooses a value freely, such as a query parameter or a body field, join it
//     with the user. Otherwise a client can block another user's key. A client can also avoid
//     the lock by sending a new value with each request.
//   - Do not use [Const], [Host] or [Pattern] alone, because all users would share one lock.
//   - Do not identify users by IP address; see [RemoteIP].
//   - Read each value from the same place as the handler. A lock on the query's "session"
//     protects nothing if the handler uses the "session" in the body.
//   - Guards that share a Locker also share its keys. To separate two routes, add a namespace:
//     Join(Const("cart"), Header("X-User-ID")).
//
// # Writing a Func
//
// Any function with the right signature is a Func. The guard calls it once per request, on the
// request's goroutine, so it must be safe for concurrent use. It should be cheap, because it
// runs before the lock. It must return the same key for the same user and resource in every
// process. Keys are compared byte by byte, so the Func must normalize case, Unicode and spaces
// if such differences do not matter.
//
// If the value is absent, return an error that matches [ErrMissing]. If the value is invalid or
// ambiguous, return one that matches [ErrMalformed]. [Error] can represent both. Clients see
// the text of these errors, so it must not contain secrets. Clients do not see the text of
// other errors. An empty key without an error counts as missing. There is no default key,
// because all requests without a value would share it.
//
// # Ambiguous requests
//
// If two parsers could read different values from one request, a client could lock one resource
// while the handler changes another. The functions of this package therefore return
// ErrMalformed for duplicate JSON keys, for invalid encodings, and for a header, cookie, query
// parameter or form field that has several different values.
//
// # Bodies
//
// [JSON] and [FormValue] read the body up to a limit; see [MaxBody]. They replace r.Body with a
// reader that starts at the first byte, so the handler still gets the whole body. They block
// until the client has sent the body, so the server should have a ReadTimeout.
//
// If you call such a Func outside a guard, call it with a shallow copy of the request, such as
// the result of r.WithContext, and pass that copy to the handler. net/http checks the type of
// the original request's Body to detect unread bytes on the connection. If that Body is
// replaced, net/http can parse the rest of an oversized body as the next request. A guard makes
// the copy itself.
//
// If outer middleware has read the body, these functions use the parsed form or gin's cached
// body. Without either, the value is missing.
package keyfuncs
