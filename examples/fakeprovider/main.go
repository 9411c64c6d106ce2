// Fakeprovider runs the simulated payment provider of docs/guides/payments.md. The package
// [simulator] lists its routes and cards.
package main

import (
	"context"
	"flag"
	"log"
	"net"
	"net/http"
	"os"
	"strings"
	"time"

	"github.com/reqlock/reqlock/examples/fakeprovider/simulator"
)

func main() {
	cfg := simulator.Config{WebhookSecret: strings.TrimSpace(os.Getenv("WEBHOOK_SECRET"))}
	address := flag.String("listen", "localhost:8083", "address to listen on")
	flag.DurationVar(&cfg.Delay, "delay", 2*time.Second, "duration of a charge or a refund")
	flag.DurationVar(&cfg.KeyLifetime, "key-lifetime", 24*time.Hour, "time after which an Idempotency-Key is forgotten")
	flag.StringVar(&cfg.WebhookURL, "webhook", "", "`URL` that receives events, which are signed with $WEBHOOK_SECRET")
	flag.Parse()
	if cfg.WebhookURL != "" && cfg.WebhookSecret == "" {
		log.Fatal("-webhook needs the variable WEBHOOK_SECRET")
	}
	listener, err := net.Listen("tcp", *address)
	if err != nil {
		log.Fatal(err)
	}
	log.Print("serving on ", listener.Addr())
	server := &http.Server{Handler: simulator.New(context.Background(), cfg), ReadTimeout: time.Minute}
	log.Fatal(server.Serve(listener))
}
