package respwriter

import (
	"runtime"
	"testing"

	"github.com/stretchr/testify/assert"
)

// internal/leaks runs the real routers. These frames come only from other kinds of builds, or other versions.
func TestFrameIsRecognizedByItsFunctionOrItsFile(t *testing.T) {
	original := linksOldGinTimeout
	defer func() { linksOldGinTimeout = original }()

	for name, tt := range map[string]struct {
		frame    runtime.Frame
		linksOld bool
		want     stack
	}{
		"renamed file":         {frame: runtime.Frame{Function: ginModule + ".(*Context).Next", File: "/build/context.go"}, want: stack{continuesRouter: true}},
		"inlined closure":      {frame: runtime.Frame{Function: "main.main.WrapMiddleware.func1", File: "github.com/labstack/echo/v4@v4.13.4/echo.go"}, want: stack{continuesRouter: true}},
		"vendored timeout":     {frame: runtime.Frame{File: "vendor/github.com/gin-contrib/timeout/timeout.go"}, want: stack{awaited: true}},
		"old vendored timeout": {frame: runtime.Frame{File: "vendor/github.com/gin-contrib/timeout/timeout.go"}, linksOld: true},
		"old replacement":      {frame: runtime.Frame{File: "github.com/gin-contrib/timeout@v1.1.0/timeout.go"}},
	} {
		linksOldGinTimeout = func() bool { return tt.linksOld }

		var got stack
		got.add(tt.frame)
		assert.Equal(t, tt.want, got, name)
	}
}
