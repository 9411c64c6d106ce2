package ginlock

import (
	"context"
	"maps"
	"reflect"
	"sync"

	"github.com/gin-gonic/gin"

	"github.com/reqlock/reqlock/internal/request/ginctx"
)

func init() {
	ginctx.RequestKey = gin.ContextRequestKey
	ginctx.Snapshot = newSnapshot
}

// A snapshot is the context of a request, with the values from gin's Set.
type snapshot struct {
	context.Context
	values *gin.Context // a copy, because gin reuses the original for another request
}

func newSnapshot(ctx context.Context) context.Context {
	c, ok := ctx.Value(gin.ContextKey).(*gin.Context)
	if !ok || c.Request == nil {
		return ctx
	}
	return &snapshot{Context: c.Request.Context(), values: copyValues(c)}
}

// Value prefers the values of the request's context. Like gin's Context, it looks up only strings
// in gin's values.
func (s *snapshot) Value(key any) any {
	value := s.Context.Value(key)
	if name, ok := key.(string); ok && value == nil {
		value, _ = s.values.Get(name)
	}
	return value
}

// copyValues returns a Context with the values of c. It takes gin's private mutex, because c.Copy
// races with other goroutines that call Set or write the response.
func copyValues(c *gin.Context) *gin.Context {
	field := reflect.ValueOf(c).Elem().FieldByName("mu")
	if !field.IsValid() || field.Type() != reflect.TypeFor[sync.RWMutex]() {
		return c.Copy()
	}

	mu := (*sync.RWMutex)(field.Addr().UnsafePointer())
	mu.RLock()
	defer mu.RUnlock()
	return &gin.Context{Keys: maps.Clone(c.Keys)}
}
