// Quickstart serves one request at a time for each order.
package main

import (
	"log"
	"time"

	"github.com/gin-gonic/gin"
	"github.com/redis/go-redis/v9"

	"github.com/reqlock/reqlock/ginlock"
	"github.com/reqlock/reqlock/keyfuncs"
	"github.com/reqlock/reqlock/middleware"
	"github.com/reqlock/reqlock/middleware/redsynclock"
)

func main() {
	locks, err := redsynclock.New(redis.NewClient(&redis.Options{Addr: "localhost:6379"}))
	if err != nil {
		log.Fatal(err)
	}
	defer locks.Close()

	key := keyfuncs.Join(keyfuncs.Const("order"), keyfuncs.Int(keyfuncs.PathValue("order")))
	router := gin.Default()
	router.Use(ginlock.QuietAborts()) // a response that the guard aborts is not a crash
	router.Use(ginlock.New(locks, key,
		middleware.WithWait(time.Second),
		middleware.WithDetach(time.Minute))) // a disconnect does not cancel a running payment
	router.POST("/orders/:order/pay", func(c *gin.Context) {
		// A waiting request runs afterwards, so first check that the order is unpaid.
		time.Sleep(3 * time.Second) // charge the card
		c.String(200, "paid %s\n", c.Param("order"))
	})
	if err := router.Run("localhost:8080"); err != nil {
		log.Fatal(err)
	}
}
