package keyfuncs_test

import (
	"context"
	"errors"
	"fmt"
	"io"
	"net/http"
	"net/http/httptest"
	"net/netip"
	"strings"

	"github.com/reqlock/reqlock/keyfuncs"
)

// Each session of each user has its own lock. The key function runs inside the route's handler,
// because the mux sets the path value.
func ExampleJoin() {
	// One lock for each session of each user.
	key := keyfuncs.Join(keyfuncs.Header("X-User-ID"), keyfuncs.PathValue("session"))

	mux := http.NewServeMux()
	mux.HandleFunc("POST /sessions/{session}/messages", func(w http.ResponseWriter, r *http.Request) {
		fmt.Println(key(r))
	})

	r := httptest.NewRequest("POST", "/sessions/s1/messages", nil)
	r.Header.Set("X-User-ID", "u1")
	mux.ServeHTTP(httptest.NewRecorder(), r)

	r = httptest.NewRequest("POST", "/sessions/c/messages", nil)
	r.Header.Set("X-User-ID", "a:b") // does not collide with user "a" and session "b:c"
	mux.ServeHTTP(httptest.NewRecorder(), r)

	// Output:
	// u1:s1 <nil>
	// a%3Ab:c <nil>
}

func ExampleInt() {
	key := keyfuncs.Join(keyfuncs.Const("order"), keyfuncs.Int(keyfuncs.Query("order")))

	for _, order := range []string{"42", "042", "42abc"} {
		fmt.Println(key(httptest.NewRequest("POST", "/pay?order="+order, nil)))
	}

	// Output:
	// order:42 <nil>
	// order:42 <nil>
	//  keyfuncs: ID: malformed: expected a decimal integer
}

func ExampleUUID() {
	payee := keyfuncs.Join(keyfuncs.Const("user"), keyfuncs.UUID(keyfuncs.Query("to")))

	for _, to := range []string{"F81D4FAE-7DEC-11D0-A765-00A0C91E6BF6", "f81d4fae7dec11d0a76500a0c91e6bf6"} {
		fmt.Println(payee(httptest.NewRequest("POST", "/transfers?to="+to, nil)))
	}

	// Output:
	// user:f81d4fae-7dec-11d0-a765-00a0c91e6bf6 <nil>
	// user:f81d4fae-7dec-11d0-a765-00a0c91e6bf6 <nil>
}

// All users share a coupon, so its key has no user.
func ExampleFold() {
	coupon := keyfuncs.Join(keyfuncs.Const("coupon"), keyfuncs.Fold(keyfuncs.JSON("coupon")))

	for _, body := range []string{`{"coupon": "SALE"}`, `{"coupon": "Sale "}`} {
		fmt.Println(coupon(httptest.NewRequest("POST", "/checkout", strings.NewReader(body))))
	}

	// Output:
	// coupon:sale <nil>
	// coupon:sale <nil>
}

func ExampleKey() {
	// The key of Join(Const("order"), Int(PathValue("order"))) for order 42.
	fmt.Println(keyfuncs.Key("order", "42"))

	// The key of a nested Join.
	fmt.Println(keyfuncs.Key("u1", keyfuncs.Key("chat", "7")))

	// Output:
	// order:42
	// u1:chat%3A7
}

// Users are identified by their ID, and programs by their token. The namespaces prevent a token
// from colliding with a user ID.
func ExampleFirstOf() {
	key := keyfuncs.FirstOf(
		keyfuncs.Join(keyfuncs.Const("user"), keyfuncs.Header("X-User-ID")),
		keyfuncs.Join(keyfuncs.Const("token"), keyfuncs.Bearer),
	)

	r := httptest.NewRequest("POST", "/", nil)
	_, err := key(r)
	fmt.Println(errors.Is(err, keyfuncs.ErrMissing), err)

	r.Header.Set("Authorization", "Bearer s3cret")
	fmt.Println(key(r))

	r.Header.Set("X-User-ID", "u1")
	fmt.Println(key(r))

	// Output:
	// true keyfuncs: header "X-User-ID": missing; bearer token: missing
	// token:1ec1c26b50d5d3c58d9583181af8076655fe00756bf7285940ba3670f99fcba0 <nil>
	// user:u1 <nil>
}

// The key comes from the JSON body. The handler can still read the whole body.
func ExampleJSON() {
	key := keyfuncs.Join(keyfuncs.Const("order"), keyfuncs.Int(keyfuncs.JSON("order.id")))

	pay := func(body string) {
		r := httptest.NewRequest("POST", "/payments", strings.NewReader(body))
		k, err := key(r)
		if err != nil {
			fmt.Println(err)
			return
		}

		whole, _ := io.ReadAll(r.Body)
		fmt.Printf("%s %s\n", k, whole)
	}

	pay(`{"order": {"id": 42}}`)
	pay(`{"order": {}}`)
	pay(`{"order": {"id": 42, "id": 43}}`) // ambiguous

	// Output:
	// order:42 {"order": {"id": 42}}
	// keyfuncs: JSON "order.id": missing
	// keyfuncs: JSON "order.id": malformed: a key is given more than once
}

// A sign-up has no user, so the key is the client's address. Two trusted proxies append to
// X-Forwarded-For. The entries that the client has sent are further left, and are ignored.
func ExampleRemoteIP() {
	signUp := keyfuncs.Join(
		keyfuncs.Const("sign-up"),
		keyfuncs.RemoteIP(netip.MustParsePrefix("10.1.0.0/24")), // only our own proxies
	)

	r := httptest.NewRequest("POST", "/sign-up", nil)
	r.RemoteAddr = "10.1.0.7:49152"
	r.Header.Set("X-Forwarded-For", "127.0.0.1, 203.0.113.9, 10.1.0.8")
	fmt.Println(signUp(r))

	r.RemoteAddr = "198.51.100.1:49152" // not through our proxies
	fmt.Println(signUp(r))

	// Output:
	// sign-up:203.0.113.9 <nil>
	// sign-up:198.51.100.1 <nil>
}

type userKey struct{}

// A custom Func reads the user that authentication middleware has stored in the context.
func ExampleFunc() {
	user := func(r *http.Request) (string, error) {
		id, ok := r.Context().Value(userKey{}).(string)
		if !ok {
			return "", &keyfuncs.Error{Source: "user", Err: keyfuncs.ErrMissing, Detail: "sign in first"}
		}
		return id, nil
	}
	key := keyfuncs.Join(keyfuncs.Const("user"), user)

	r := httptest.NewRequest("POST", "/checkout", nil)
	fmt.Println(key(r))
	r = r.WithContext(context.WithValue(r.Context(), userKey{}, "ann"))
	fmt.Println(key(r))

	// Output:
	//  keyfuncs: user: missing: sign in first
	// user:ann <nil>
}
