package ginlock

import (
	"context"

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
	return &snapshot{Context: c.Request.Context(), values: c.Copy()}
}

// Value looks up only strings in gin's values, as gin's Context does.
func (s *snapshot) Value(key any) any {
	if name, ok := key.(string); ok {
		if value, exists := s.values.Get(name); exists {
			return value
		}
	}
	return s.Context.Value(key)
}
