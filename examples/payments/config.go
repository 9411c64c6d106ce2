package main

import (
	"cmp"
	"errors"
	"fmt"
	"net/http"
	"net/url"
	"os"
	"strings"
)

type config struct {
	addr          string
	databaseURL   string
	providerURL   string
	providerKey   string
	webhookSecret string
	pageURL       string

	publishableKey string       // Stripe's key for the browser; without it, the page offers test cards
	demo           http.Handler // routes below /demo/; nil outside the demo
}

// readConfig reads the environment. It trims each value, because a secret from a file often ends with a newline.
func readConfig() (config, error) {
	var problems []error
	read := func(name string) string {
		value := strings.TrimSpace(os.Getenv(name))
		if startsWithQuote(value) {
			problems = append(problems, fmt.Errorf("remove the quotes around %s", name))
		}
		return value
	}

	cfg := config{
		addr:          cmp.Or(read("ADDR"), "localhost:8080"),
		databaseURL:   read("DATABASE_URL"),
		providerURL:   read("PROVIDER_URL"),
		providerKey:   read("PROVIDER_KEY"),
		webhookSecret: read("WEBHOOK_SECRET"),
		pageURL:       read("PAGE_URL"),

		publishableKey: read("PROVIDER_PUBLISHABLE_KEY"),
	}
	return cfg, errors.Join(problems...)
}

// startsWithQuote ignores the end of value, because a valid DATABASE_URL can end with password='a b'.
func startsWithQuote(value string) bool {
	return strings.IndexAny(value, "\"'`“”‘’") == 0
}

// validate reports all missing settings.
func (c config) validate() error {
	var problems []error
	require := func(ok bool, advice string) {
		if !ok {
			problems = append(problems, errors.New(advice))
		}
	}
	require(c.databaseURL != "", "set DATABASE_URL, for example to postgres://user:password@localhost/shop")
	require(isHTTP(c.providerURL), "set PROVIDER_URL, for example to https://api.stripe.com")
	require(c.webhookSecret != "", "set WEBHOOK_SECRET to the signing secret of the webhook endpoint")
	require(c.publishableKey == "" || strings.HasPrefix(c.publishableKey, "pk_"),
		"PROVIDER_PUBLISHABLE_KEY must start with pk_, because every visitor can read it")
	if strings.HasPrefix(c.providerURL, "https://") { // A local simulation works without these two.
		require(c.providerKey != "", "set PROVIDER_KEY to the secret API key")
		require(c.pageURL != "", "set PAGE_URL to the public URL of the payment page")
	}
	return errors.Join(problems...)
}

// page returns the URL to which the bank sends a payer after 3-D Secure.
func (c config) page() (*url.URL, error) {
	page := cmp.Or(c.pageURL, "http://"+c.addr+"/")
	if !isHTTP(page) {
		return nil, fmt.Errorf("PAGE_URL must be an http or https URL, not %q", page)
	}
	return url.Parse(page)
}

func isHTTP(text string) bool {
	u, err := url.Parse(text)
	return err == nil && u.Host != "" && (u.Scheme == "http" || u.Scheme == "https")
}
