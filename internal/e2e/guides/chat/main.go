// Chat is the program of docs/guides/chat.md.
package main

import (
	"cmp"
	"context"
	"io"
	"log"
	"net/http"
	"os"
	"os/signal"
	"strings"
	"syscall"
	"time"

	"github.com/gin-contrib/cors"
	"github.com/gin-contrib/gzip"
	"github.com/gin-gonic/gin"
	"github.com/redis/go-redis/v9"

	"github.com/reqlock/reqlock/ginlock"
	"github.com/reqlock/reqlock/keyfuncs"
	"github.com/reqlock/reqlock/middleware/lock"
	"github.com/reqlock/reqlock/middleware/preset"
	"github.com/reqlock/reqlock/middleware/redislock"
)

func main() {
	gin.SetMode(gin.ReleaseMode)
	if err := run(); err != nil {
		log.Fatal(err)
	}
}

func run() error {
	rdb := redis.NewClient(&redis.Options{Addr: cmp.Or(os.Getenv("REDIS_ADDR"), "localhost:6379")})
	defer rdb.Close()
	locks, err := redislock.New(rdb)
	if err != nil {
		return err
	}
	defer locks.Close() // runs after the server has shut down
	router, err := newRouter(locks, echoModel)
	if err != nil {
		return err
	}
	return serve(router)
}

func newRouter(locks lock.Locker, ask model) (http.Handler, error) {
	router := gin.New()
	router.Use(gin.Recovery(), cors.New(cors.Config{
		AllowOrigins:  []string{"http://localhost:3000"},
		AllowMethods:  []string{"GET", "POST"},
		AllowHeaders:  []string{"Authorization", "Content-Type", "Idempotency-Key", "Last-Event-ID"},
		ExposeHeaders: []string{"Idempotency-Replayed", "Retry-After", "X-Reqlock", "X-Should-Retry"},
	}), gzip.Gzip(gzip.DefaultCompression))

	guard, err := preset.Chat(locks, preset.ChatConfig{User: ginlock.Value("user"), Session: keyfuncs.PathValue("chat")})
	if err != nil {
		return nil, err
	}
	chats := router.Group("/chats/:chat", authenticate)
	chats.POST("/messages", ginlock.Wrap(guard), answer(ask))
	chats.GET("/stream", ginlock.Resume(guard))
	chats.POST("/stop", ginlock.Stop(guard))
	return router, nil
}

func answer(ask model) gin.HandlerFunc {
	return func(c *gin.Context) {
		var message struct {
			Text string `json:"text" binding:"required"`
		}
		if c.ShouldBindJSON(&message) != nil {
			c.JSON(http.StatusBadRequest, gin.H{"error": gin.H{"message": `the body must be JSON with a "text"`}})
			return
		}
		ctx := c.Request.Context()
		next, err := ask(ctx, message.Text)
		if ctx.Err() != nil {
			return // The guard has stopped the answer, and writes the error.
		}
		if err != nil {
			log.Print("the model is unavailable: ", err)
			c.JSON(http.StatusBadGateway, gin.H{"error": gin.H{"message": "the model is unavailable"}})
			return
		}
		c.Header("Content-Type", "text/event-stream")
		c.Header("X-Accel-Buffering", "no") // Otherwise nginx delays the events.
		c.Stream(func(io.Writer) bool {
			text, err := next()
			switch {
			case err == nil:
				c.SSEvent("", gin.H{"text": text})
			case err == io.EOF:
				c.SSEvent("", "[DONE]")
			case ctx.Err() == nil:
				log.Print("the model failed: ", err)
				panic(http.ErrAbortHandler) // Half an answer must not look complete.
			}
			return err == nil
		})
	}
}

// A model starts an answer. Each call of the stream returns one piece, and io.EOF at the end.
type (
	model  func(ctx context.Context, prompt string) (stream, error)
	stream func() (string, error)
)

// echoModel repeats the prompt slowly. Replace it with a call to your provider.
func echoModel(ctx context.Context, prompt string) (stream, error) {
	return func() (word string, err error) {
		if prompt == "" {
			return "", io.EOF
		}
		select {
		case <-time.After(500 * time.Millisecond):
			word, prompt, _ = strings.Cut(prompt, " ")
			return word + " ", nil
		case <-ctx.Done():
			return "", ctx.Err()
		}
	}, nil
}

// authenticate accepts two fixed tokens. Replace it with your own check.
func authenticate(c *gin.Context) {
	users := map[string]string{"Bearer ann-token": "ann", "Bearer bob-token": "bob"}
	user, ok := users[c.GetHeader("Authorization")]
	if !ok {
		c.AbortWithStatus(http.StatusUnauthorized)
		return
	}
	c.Set("user", user)
}

// serve runs until SIGINT or SIGTERM, and then waits for the running requests.
func serve(router http.Handler) error {
	srv := &http.Server{Addr: cmp.Or(os.Getenv("ADDR"), "localhost:8080"), Handler: router, ReadTimeout: time.Minute}
	signalled, stop := signal.NotifyContext(context.Background(), os.Interrupt, syscall.SIGTERM)
	defer stop()
	failed := make(chan error, 1)
	go func() { failed <- srv.ListenAndServe() }()
	log.Print("serving on ", srv.Addr)
	select {
	case err := <-failed:
		return err
	case <-signalled.Done():
	}
	ctx, cancel := context.WithTimeout(context.Background(), 2*time.Minute)
	defer cancel()
	return srv.Shutdown(ctx)
}
