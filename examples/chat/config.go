package main

import (
	"cmp"
	"errors"
	"fmt"
	"log"
	"math"
	"net/url"
	"os"
	"regexp"
	"strconv"
	"strings"

	"github.com/redis/go-redis/v9"

	"github.com/reqlock/reqlock/middleware/quota"
)

// A config holds the settings from the environment. If Redis's certificate is from a private
// authority, SSL_CERT_FILE can name that authority's PEM file on Linux.
type config struct {
	addr      string
	redisAddr string // host:port, or a URL that can contain a password
	modelKey  string
	modelURL  string
	modelName string
	price     quota.Price
	pageHint  string // optional text above the messages
}

// setUpDemo fills in missing settings. It is nil after you delete demo.go.
var setUpDemo func(*config) error

func loadConfig() (config, error) {
	err := trimVariables("ADDR", "REDIS_ADDR", "OPENAI_API_KEY", "OPENAI_BASE_URL", "OPENAI_MODEL", "OPENAI_INPUT_PRICE", "OPENAI_OUTPUT_PRICE")
	if err != nil {
		return config{}, err
	}

	cfg := config{
		addr:      cmp.Or(os.Getenv("ADDR"), "localhost:8080"),
		redisAddr: os.Getenv("REDIS_ADDR"),
		modelKey:  os.Getenv("OPENAI_API_KEY"),
		modelURL:  os.Getenv("OPENAI_BASE_URL"),
		modelName: cmp.Or(os.Getenv("OPENAI_MODEL"), defaultModel),
	}
	if setUpDemo != nil {
		if err := setUpDemo(&cfg); err != nil {
			return config{}, err
		}
	}
	if cfg.modelKey == "" && cfg.modelURL == "" {
		return config{}, errors.New("set OPENAI_API_KEY to your key for OpenAI, or OPENAI_BASE_URL to another server")
	}

	cfg.redisAddr = cmp.Or(cfg.redisAddr, "localhost:6379")
	cfg.modelURL = cmp.Or(cfg.modelURL, "https://api.openai.com/v1/")
	if u, err := url.Parse(cfg.modelURL); err != nil || u.Host == "" {
		return config{}, errors.New("set OPENAI_BASE_URL to a whole URL, such as http://localhost:8000/v1")
	}

	cfg.price, err = readPrices(cfg.modelName)
	return cfg, err
}

// trimVariables removes the white space around each value, and rejects quotes.
// It changes the environment, because OpenAI's SDK also reads it.
func trimVariables(names ...string) error {
	for _, name := range names {
		value, isSet := os.LookupEnv(name)
		if !isSet {
			continue
		}

		value = strings.TrimSpace(value)
		if strings.Trim(value, `"'`) != value {
			problem := fmt.Errorf("remove the quotes from %s", name)
			if !serverMayIgnore(name) {
				return problem
			}
			log.Print("warning: ", problem)
		}
		if err := os.Setenv(name, value); err != nil {
			return err
		}
	}
	return nil
}

// serverMayIgnore reports whether any value of a variable can work. Local servers often check neither the key nor the model.
func serverMayIgnore(name string) bool {
	return os.Getenv("OPENAI_BASE_URL") != "" && (name == "OPENAI_API_KEY" || name == "OPENAI_MODEL")
}

// plainAddr matches host:port, and the path of a Unix socket.
var plainAddr = regexp.MustCompile(`^[^@/,]*:\w+$|^/[^/]`)

// redisOptions parses REDIS_ADDR. It hides the parser's error, which can contain the password.
func redisOptions(addr string) (*redis.Options, error) {
	if plainAddr.MatchString(addr) {
		return &redis.Options{Addr: addr}, nil
	}

	options, err := redis.ParseURL(addr)
	if err != nil || strings.Contains(addr, "#") { // The part of a password before a # can be read as the host.
		return nil, errors.New("set REDIS_ADDR to host:port, or to a URL such as rediss://user:password@host:6379 with a percent-encoded password")
	}
	return options, nil
}

func readPrices(modelName string) (quota.Price, error) {
	if modelName == defaultModel && os.Getenv("OPENAI_INPUT_PRICE") == "" && os.Getenv("OPENAI_OUTPUT_PRICE") == "" {
		return defaultPrice, nil
	}

	input, inputErr := readPrice("OPENAI_INPUT_PRICE")
	output, outputErr := readPrice("OPENAI_OUTPUT_PRICE")
	return quota.Price{Input: input, Output: output}, errors.Join(inputErr, outputErr)
}

func readPrice(variable string) (quota.Micros, error) {
	price, err := strconv.ParseFloat(os.Getenv(variable), 64)
	inRange := price >= 0 && price <= 1e6 // false for NaN
	if err != nil || !inRange {
		return 0, fmt.Errorf("set %s to the model's price for a million tokens, such as 0.25, or 0 for a local server", variable)
	}

	if price > 0 && price < 0.001 {
		log.Printf("warning: %s looks like the price of one token, so these tokens will be almost free: set it to the price of a million tokens", variable)
	}
	return quota.Micros(math.Round(price * 1e6)), nil
}
