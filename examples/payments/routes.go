package main

import (
	"embed"
	"html/template"
	"net/http"
	"net/url"

	"github.com/gin-gonic/gin"
	"github.com/jackc/pgx/v5/pgxpool"
	"github.com/stripe/stripe-go/v85"

	"github.com/reqlock/reqlock/browser"
	"github.com/reqlock/reqlock/ginlock"
	"github.com/reqlock/reqlock/keyfuncs"
	"github.com/reqlock/reqlock/middleware/lock"
	"github.com/reqlock/reqlock/middleware/preset"
)

//go:embed index.html page.js
var pageFiles embed.FS

type service struct {
	db            *pgxpool.Pool
	provider      *stripe.Client
	page          *url.URL // the public URL of index.html
	webhookSecret string
}

func (s *service) routes(cfg config, locks lock.Locker) (http.Handler, error) {
	payments, err := preset.Payments(locks, preset.PaymentsConfig{
		User:         ginlock.Value("userID"),
		Resource:     keyfuncs.Join(keyfuncs.Const("order"), keyfuncs.PathValue("order")),
		Transactions: true,
	})
	if err != nil {
		return nil, err
	}
	events, err := preset.Webhook(locks, preset.WebhookConfig{
		Source:       "provider",
		EventID:      keyfuncs.JSON("id"),
		Verify:       s.verify,
		Transactions: true,
	})
	if err != nil {
		return nil, err
	}

	gin.SetMode(gin.ReleaseMode)
	router := gin.New()
	router.Use(gin.Recovery(), ginlock.QuietAborts())
	router.SetHTMLTemplate(template.Must(template.ParseFS(pageFiles, "index.html")))
	router.GET("/", func(c *gin.Context) {
		c.HTML(http.StatusOK, "index.html", gin.H{"PublishableKey": cfg.publishableKey, "Demo": cfg.demo != nil})
	})
	router.GET("/page.js", gin.WrapH(http.FileServerFS(pageFiles)))
	router.GET("/reqlock.js", gin.WrapF(browser.ServeScript))
	router.GET("/orders/:order", authenticate, s.show)
	router.POST("/orders/:order/pay", authenticate, ginlock.Wrap(payments), s.pay)
	router.POST("/orders/:order/refund", authenticate, ginlock.Wrap(payments), s.refund)
	router.POST("/webhooks", ginlock.Wrap(events), s.receive)
	if cfg.demo != nil {
		router.Any("/demo/*path", gin.WrapH(cfg.demo))
	}
	return router, nil
}

// authenticate accepts two fixed tokens. Replace it, and check who can see, pay and refund the order.
// It runs before the wait for the lock, so it must pass only the user's ID to the handlers.
func authenticate(c *gin.Context) {
	users := map[string]string{"Bearer ann-token": "ann", "Bearer bob-token": "bob"}
	if user, ok := users[c.GetHeader("Authorization")]; ok {
		c.Set("userID", user)
	} else {
		c.AbortWithStatus(http.StatusUnauthorized)
	}
}
