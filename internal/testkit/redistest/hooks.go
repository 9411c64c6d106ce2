package redistest

import (
	"reflect"

	"github.com/redis/go-redis/v9"
)

// HideHooks makes the hooks of client unreadable, as a go-redis with other private fields would.
// The client cannot send commands until the caller has called restore.
func HideHooks(client *redis.Client) (restore func()) {
	private := reflect.ValueOf(client).Elem().FieldByName("hooksMixin").FieldByName("state")
	state := reflect.NewAt(private.Type(), private.Addr().UnsafePointer()).Elem()
	saved := reflect.ValueOf(state.Interface())
	state.SetZero()
	return func() { state.Set(saved) }
}
