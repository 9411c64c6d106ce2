package main

import (
	"cmp"
	"errors"
	"fmt"
	"math"
	"os"
	"strconv"

	"github.com/reqlock/reqlock/middleware/quota"
)

type config struct {
	addr      string
	redisAddr string
	modelKey  string
	modelURL  string
	modelName string
	price     quota.Price
}

// setUpDemo fills in missing settings. It is nil after you delete demo.go.
var setUpDemo func(*config) error

func loadConfig() (config, error) {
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
	cfg.modelURL = cmp.Or(cfg.modelURL, "https://api.openai.com/v1/")
	cfg.redisAddr = cmp.Or(cfg.redisAddr, "localhost:6379")
	if cfg.modelName == defaultModel && os.Getenv("OPENAI_INPUT_PRICE") == "" && os.Getenv("OPENAI_OUTPUT_PRICE") == "" {
		cfg.price = defaultPrice
		return cfg, nil
	}
	input, inputErr := readPrice("OPENAI_INPUT_PRICE")
	output, outputErr := readPrice("OPENAI_OUTPUT_PRICE")
	cfg.price = quota.Price{Input: input, Output: output}
	return cfg, errors.Join(inputErr, outputErr)
}

func readPrice(variable string) (quota.Micros, error) {
	price, err := strconv.ParseFloat(os.Getenv(variable), 64)
	if err != nil || math.IsNaN(price) || price < 0 || price > 1e6 {
		return 0, fmt.Errorf("set %s to the model's price for a million tokens, such as 0.25, or 0 for a local server", variable)
	}
	return quota.Micros(math.Round(price * 1e6)), nil
}
