package simulator

import (
	"bytes"
	"context"
	"crypto/hmac"
	"crypto/rand"
	"crypto/sha256"
	"encoding/json"
	"errors"
	"fmt"
	"log"
	"net/http"
	"time"
)

// accountVersion is the API version of the simulated account. Events have the version of their endpoint or
// account, and not that of the call that caused them: https://docs.stripe.com/webhooks/versioning.
const accountVersion = "2024-09-30.acacia"

// publish sends an event in the background.
func (p *provider) publish(kind string, subject object) {
	if p.cfg.WebhookURL == "" {
		return
	}
	event, _ := json.Marshal(object{ // These types cannot fail.
		"id":          "evt_" + rand.Text(),
		"object":      "event",
		"api_version": accountVersion,
		"type":        kind,
		"data":        object{"object": subject},
	})
	go p.deliver(event)
}

// deliver repeats an event with growing pauses until it gets a 2xx, for about half an hour.
func deliver(ctx context.Context, cfg Config, event []byte) {
	for pause := time.Second; pause < time.Hour; pause *= 2 {
		err := post(ctx, cfg, event)
		if err == nil {
			return
		}
		log.Print("webhook not delivered: ", err)
		select {
		case <-time.After(pause):
		case <-ctx.Done():
			return
		}
	}
}

func post(ctx context.Context, cfg Config, event []byte) error {
	r, err := http.NewRequestWithContext(ctx, http.MethodPost, cfg.WebhookURL, bytes.NewReader(event))
	if err != nil {
		return err
	}
	now := time.Now().Unix()
	mac := hmac.New(sha256.New, []byte(cfg.WebhookSecret))
	fmt.Fprintf(mac, "%d.%s", now, event)
	r.Header.Set("Stripe-Signature", fmt.Sprintf("t=%d,v1=%x", now, mac.Sum(nil)))
	r.Header.Set("Content-Type", "application/json")
	resp, err := (&http.Client{Timeout: 10 * time.Second}).Do(r)
	if err != nil {
		return err
	}
	defer resp.Body.Close()
	if resp.StatusCode >= http.StatusMultipleChoices {
		return errors.New(resp.Status)
	}
	return nil
}
