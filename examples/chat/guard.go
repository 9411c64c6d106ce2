package main

import (
	"embed"
	"html/template"
	"net/http"
	"time"

	"github.com/gin-gonic/gin"

	"github.com/reqlock/reqlock/browser"
	"github.com/reqlock/reqlock/ginlock"
	"github.com/reqlock/reqlock/keyfuncs"
	"github.com/reqlock/reqlock/middleware"
	"github.com/reqlock/reqlock/middleware/lock"
	"github.com/reqlock/reqlock/middleware/preset"
)

const maxAnswer = 5 * time.Minute

var user = ginlock.Value("userID")

//go:embed index.html page.js chat.css
var page embed.FS

func newRouter(locks lock.Locker, s *service, pageHint string, limits ...middleware.Option) (http.Handler, error) {
	// The prefix keeps chat 7 apart from other kinds of key, such as order 7.
	chat := keyfuncs.Join(keyfuncs.Const("chat"), keyfuncs.PathValue("chat"))
	defaults := []middleware.Option{middleware.WithBufferedBody(), middleware.WithMaxHold(maxAnswer)}
	guard, err := preset.Chat(locks, preset.ChatConfig{User: user, Session: chat}, append(defaults, limits...)...)
	if err != nil {
		return nil, err
	}

	router := gin.New()
	router.Use(gin.Recovery(), ginlock.QuietAborts()) // A stopped answer is not a crash.
	router.SetHTMLTemplate(template.Must(template.ParseFS(page, "index.html")))

	files := gin.WrapH(http.FileServerFS(page))
	router.GET("/", func(c *gin.Context) { c.HTML(http.StatusOK, "index.html", gin.H{"Hint": pageHint}) })
	router.GET("/chat.css", files)
	router.GET("/page.js", files)
	router.GET("/reqlock.js", gin.WrapF(browser.ServeScript))

	chats := router.Group("/chats/:chat", authenticate)
	chats.POST("/messages", ginlock.Wrap(guard), s.answer)
	chats.GET("/messages", s.listMessages)
	chats.GET("/stream", ginlock.Resume(guard))
	chats.POST("/stop", ginlock.Stop(guard))
	return router, nil
}

// authenticate accepts two fixed tokens. Replace it with your own check.
func authenticate(c *gin.Context) {
	name, ok := map[string]string{"Bearer ann-token": "ann", "Bearer bob-token": "bob"}[c.GetHeader("Authorization")]
	if !ok {
		fail(c, http.StatusUnauthorized, "please log in", nil)
		return
	}
	c.Set("userID", name)
}
