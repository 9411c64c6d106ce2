package respwriter

import (
	"net/http"
	"reflect"
)

// SameHeader reports whether a and b are one map.
func SameHeader(a, b http.Header) bool {
	return reflect.ValueOf(a).UnsafePointer() == reflect.ValueOf(b).UnsafePointer()
}
