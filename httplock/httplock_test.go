package httplock_test

import (
	"net/http"
	"strings"
	"testing"
	"time"

	"github.com/stretchr/testify/assert"
	"go.uber.org/goleak"

	"github.com/reqlock/reqlock/httplock"
	"github.com/reqlock/reqlock/keyfuncs"
	"github.com/reqlock/reqlock/middleware"
	"github.com/reqlock/reqlock/middleware/memlock"
)

func TestMain(m *testing.M) { goleak.VerifyTestMain(m) }

func TestPanicsOnMisuse(t *testing.T) {
	user := keyfuncs.Header("X-User-ID")
	wrap := httplock.New(memlock.New(), user)
	tests := []struct {
		name string
		f    func()
		want []string
	}{
		{"New lists every problem", func() { httplock.New(nil, nil, middleware.WithWait(-time.Second)) }, []string{"the lock.Locker is nil", "the key function is nil", "WithWait"}},
		{"nil Guard", func() { httplock.Wrap(nil) }, []string{"the Guard is nil"}},
		{"nil handler", func() { wrap(nil) }, []string{"the handler to wrap is nil"}},
		{"nil HandlerFunc", func() { wrap(http.HandlerFunc(nil)) }, []string{"the handler to wrap is nil"}},
	}

	for _, tt := range tests {
		t.Run(tt.name, func(t *testing.T) {
			defer func() {
				text := ""
				switch v := recover().(type) {
				case error:
					text = v.Error()
				case string:
					text = v
				}
				assert.True(t, strings.HasPrefix(text, "httplock: "), text)
				for _, want := range tt.want {
					assert.Contains(t, text, want)
				}
			}()

			tt.f()
		})
	}
}
