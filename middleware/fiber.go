package middleware

import (
	"errors"
	"net/http"
	"reflect"
	"runtime"
	"strings"
)

// checkFiber rejects a request if the guard would share or record the response of Fiber's stub. That
// response is an empty 200, even if the real handler later declines a payment.
func (req *request) checkFiber() error {
	copiesResponses := req.guard.recorder != nil || req.guard.sharer != nil
	if !copiesResponses || !isFiberStub(req.next) {
		return nil
	}
	return deny(Failed, "the server cannot guard this route", errors.New("middleware: "+underFasthttp.Message))
}

// isFiberStub reports whether next comes from Fiber's adaptor.HTTPMiddleware. Such a next only notes that
// the handler may run after the guard has returned.
func isFiberStub(next http.Handler) bool {
	f, ok := next.(http.HandlerFunc)
	if !ok {
		return false
	}

	code := runtime.FuncForPC(reflect.ValueOf(f).Pointer())
	if !strings.Contains(code.Name(), ".HTTPMiddleware.func") {
		return false
	}
	file, _ := code.FileLine(code.Entry()) // An inlined closure is named after the package that calls it.
	return strings.Contains(file, "/gofiber/")
}
