package ginlock

import (
	"context"
	"errors"
	"fmt"
	"net/http"
	"reflect"
	"strconv"

	"github.com/gin-gonic/gin"

	"github.com/reqlock/reqlock/internal/request/ginctx"
	"github.com/reqlock/reqlock/internal/request/reqbody"
	"github.com/reqlock/reqlock/keyfuncs"
)

func init() { ginctx.RequestKey = gin.ContextRequestKey }

// Request returns the copy of c.Request that key functions receive. The copy has gin's
// parameters as path values, and the values for [Value] in its context. Its Pattern is gin's
// route, unless an outer router has set one. Use Request to derive a key outside the guard,
// for example to stop a chat before deleting it:
//
//	key, err := keyOf(ginlock.Request(c))
//	stopped, err := guard.Interrupt(c, key)
//
// If a key function reads the body, only the copy keeps the whole body. The copy stays valid
// after gin has reused c.
func Request(c *gin.Context) *http.Request { return newRequest(c.Request.Context(), c) }

func newRequest(ctx context.Context, c *gin.Context) *http.Request {
	ctx = context.WithValue(ctx, ginctx.ValuesKey{}, c.Copy()) // The type of c.Keys depends on gin's version.
	if cached, ok := c.Get(gin.BodyBytesKey); ok {             // set by ShouldBindBodyWith
		body, _ := cached.([]byte)
		ctx = reqbody.WithCached(ctx, body)
	}
	var r *http.Request
	if p := c.Request.Pattern; p == "" || p == c.FullPath() {
		r = c.Request.WithContext(ctx)
		r.Pattern = c.FullPath()
	} else {
		// A shallow copy would share its path values with the outer router's request.
		// The Pattern stays, because it can be part of a key.
		r = c.Request.Clone(context.WithValue(ctx, ginctx.RouteKey{}, c.FullPath()))
	}
	for _, p := range c.Params {
		if r.PathValue(p.Key) != p.Value { // An outer guard may have set the value.
			r.SetPathValue(p.Key, p.Value)
		}
	}
	return r
}

// Value returns a key function for the value that an earlier handler stored with
// c.Set(name, …), such as the authenticated user. It accepts strings, integers and types with
// a String method. Other types are [keyfuncs.ErrMalformed]. An absent value, nil and "" are
// [keyfuncs.ErrMissing], which often means that the guard runs before that handler. If the
// value is a secret, wrap the function in [keyfuncs.Hash].
//
// If the request does not come from this package, the function fails, and a Guard responds
// with 500. Value panics if the name is empty.
func Value(name string) keyfuncs.Func {
	if name == "" {
		panic("ginlock: Value: the name is empty")
	}
	return func(r *http.Request) (string, error) {
		values, ok := r.Context().Value(ginctx.ValuesKey{}).(*gin.Context)
		if !ok {
			return "", fmt.Errorf("ginlock: value %q: %w", name, errNotGin)
		}
		value, _ := values.Get(name)
		text, ok := keyText(value)
		switch {
		case !ok:
			return "", &keyfuncs.Error{Source: "gin value", Name: name, Err: keyfuncs.ErrMalformed, Detail: "its type makes no key"}
		case text == "":
			return "", &keyfuncs.Error{Source: "gin value", Name: name, Err: keyfuncs.ErrMissing}
		}
		return text, nil
	}
}

var errNotGin = errors.New("the request does not come from ginlock")

// keyText converts v to a key, and reports whether its type is supported. nil becomes "".
func keyText(v any) (text string, ok bool) {
	rv := reflect.ValueOf(v)
	if v == nil || rv.Kind() == reflect.Pointer && rv.IsNil() {
		return "", true
	}
	if s, ok := v.(fmt.Stringer); ok {
		return s.String(), true
	}
	switch {
	case rv.Kind() == reflect.String:
		return rv.String(), true
	case rv.CanInt():
		return strconv.FormatInt(rv.Int(), 10), true
	case rv.CanUint():
		return strconv.FormatUint(rv.Uint(), 10), true
	}
	return "", false
}
