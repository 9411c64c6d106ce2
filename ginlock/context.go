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

// ginValues is a copy of the values from gin's Set. It stays valid after gin has reused its Context.
type ginValues map[any]any

// valuesKey is the context key of the ginValues that key functions read.
type valuesKey struct{}

// A snapshot is the context of a request, with the values from gin's Set.
type snapshot struct {
	context.Context
	values ginValues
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
		value = s.values[name]
	}
	return value
}

// copyValues returns the values of c. It takes gin's private mutex, because c.Copy
// races with other goroutines that write the response or call c.Error.
func copyValues(c *gin.Context) ginValues {
	field := reflect.ValueOf(c).Elem().FieldByName("mu")
	if !field.IsValid() || field.Type() != reflect.TypeFor[sync.RWMutex]() {
		return c.Copy().Keys
	}

	mu := (*sync.RWMutex)(field.Addr().UnsafePointer())
	mu.RLock()
	defer mu.RUnlock()
	return maps.Clone(c.Keys)
}
