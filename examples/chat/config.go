package main

import (
	"cmp"
	"errors"
	"os"
)

type config struct {
	addr      string
	redisAddr string
	modelKey  string
	modelURL  string
}

// setUpDemo fills in missing settings. It is nil after you delete demo.go.
var setUpDemo func(*config) error

func loadConfig() (config, error) {
	cfg := config{
		addr:      cmp.Or(os.Getenv("ADDR"), "localhost:8080"),
		redisAddr: os.Getenv("REDIS_ADDR"),
		modelKey:  os.Getenv("OPENAI_API_KEY"),
		modelURL:  cmp.Or(os.Getenv("OPENAI_BASE_URL"), "https://api.openai.com/v1/"),
	}
	if setUpDemo != nil {
		if err := setUpDemo(&cfg); err != nil {
			return config{}, err
		}
	}
	if cfg.modelKey == "" {
		return config{}, errors.New("set OPENAI_API_KEY to the key of your model provider")
	}
	cfg.redisAddr = cmp.Or(cfg.redisAddr, "localhost:6379")
	return cfg, nil
}
