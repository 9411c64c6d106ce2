package main

import (
	"flag"
	"fmt"
	"strings"
	"testing"
	"time"

	"github.com/stretchr/testify/assert"
	"github.com/stretchr/testify/require"
)

func noEnv(string) string { return "" }

func TestParseConfigDefaults(t *testing.T) {
	c, err := parseConfig(nil, func(string) string { t.Error("the environment was read without -upstream"); return "" })
	require.NoError(t, err)
	assert.Equal(t, config{listen: "127.0.0.1:8080", redisWait: 10 * time.Second, redisTimeout: 500 * time.Millisecond, locker: lockerRedislock, modelDelay: 150 * time.Millisecond, policy: policyWait, wait: 10 * time.Second, fallback: fallbackNone, replay: 10 * time.Minute}, c)
}

func TestParseConfig(t *testing.T) {
	const up = "-upstream=http://localhost:1/v1"
	env := func(name string) string {
		if name == "OPENAI_API_KEY" {
			return " \"sk-env\"\n"
		}
		return ""
	}

	tests := []struct {
		args string
		got  func(config) any
		want any
	}{
		{"-redis=redis:6380", func(c config) any { return c.redis.Addr }, "redis:6380"},
		{"-redis=:6380", func(c config) any { return c.redis.Addr }, "localhost:6380"},
		{"-redis=redis://u:p@h:1/2", func(c config) any { return c.redis.Addr }, "h:1"},
		{"-redis=redis://u:p@h:1/2", func(c config) any { return c.redis.Password }, "p"},
		{"-redis=redis://u:p@h:1/2", func(c config) any { return c.redis.DB }, 2},
		{"-locker=redislock", func(c config) any { return c.locker }, lockerRedislock},
		{"-locker=queue", func(c config) any { return c.locker }, lockerRedislock},
		{"-locker=redsynclock", func(c config) any { return c.locker }, lockerRedsynclock},
		{"-locker=redsync", func(c config) any { return c.locker }, lockerRedsynclock},
		{"-wait=0", func(c config) any { return c.wait }, time.Duration(0)},
		{"-wait 1m", func(c config) any { return c.wait }, time.Minute},
		{"-policy=wait -wait=0", func(c config) any { return c.policy }, policyWait},
		{"-policy reject", func(c config) any { return c.policy }, policyReject},
		{"-policy=reject -wait=0", func(c config) any { return c.policy }, policyReject},
		{"-policy=interrupt", func(c config) any { return c.policy }, policyInterrupt},
		{"-policy=interrupt", func(c config) any { return c.wait }, 5 * time.Second},
		{"-policy=interrupt -wait=2s", func(c config) any { return c.wait }, 2 * time.Second},
		{"-model-delay=0s", func(c config) any { return c.modelDelay }, time.Duration(0)},
		{"-model-delay=1s", func(c config) any { return c.wait }, 3 * time.Second},
		{"-upstream=http://localhost/v1", func(c config) any { return c.wait }, 3 * time.Second},
		{"-fallback=none", func(c config) any { return c.fallback }, fallbackNone},
		{"-fallback local", func(c config) any { return c.fallback }, fallbackLocal},
		{"-fallback=open -redis=redis:6380", func(c config) any { return c.fallback }, fallbackOpen},
		{"-replay=1h", func(c config) any { return c.replay }, time.Hour},
		{"-replay 0", func(c config) any { return c.replay }, time.Duration(0)},
		{"-replay-prompts", func(c config) any { return c.replayPrompts }, true},
		{"-upstream=https://api.openai.com/v1", func(c config) any { return c.upstream.String() }, "https://api.openai.com/v1"},
		{"-upstream=http://h/a/v1//", func(c config) any { return c.upstream.String() }, "http://h/a/v1"},
		{up, func(c config) any { return c.apiKey }, "sk-env"},
		{up + " -api-key=", func(c config) any { return c.apiKey }, "sk-env"},
		{up + " -api-key='sk-flag'", func(c config) any { return c.apiKey }, "sk-flag"},
	}

	for _, tt := range tests {
		t.Run(tt.args, func(t *testing.T) {
			c, err := parseConfig(strings.Fields(tt.args), env)
			require.NoError(t, err)
			assert.Equal(t, tt.want, tt.got(c))
		})
	}
}

func TestParseConfigErrors(t *testing.T) {
	const up = "-upstream=http://localhost:1/v1"
	tests := []struct{ args, message string }{
		{"-nope", "flag provided but not defined: -nope"},
		{"extra", "unexpected argument after the program's name"},
		{"-resume -api-key Bearer secret " + up, "unexpected argument after -api-key"},
		{"--redis=h:1 secret", "unexpected argument after -redis"},
		{"-wait", "flag needs an argument: -wait"},
		{"-wait=3", `invalid value "3" for flag -wait: must be 0 or a duration such as 500ms or 3s`},
		{"-wait=-1s", `invalid value "-1s" for flag -wait: must be 0 or a duration such as 500ms or 3s`},
		{"-model-delay=fast", `invalid value "fast" for flag -model-delay: must be 0 or a duration such as 500ms or 3s`},
		{"-fallback=maybe", `invalid value "maybe" for flag -fallback: must be none, local or open`},
		{"-fallback=", `invalid value "" for flag -fallback: must be none, local or open`},
		{"-locker=etcd", `invalid value "etcd" for flag -locker: must be redislock or redsynclock`},
		{"-policy=queue", `invalid value "queue" for flag -policy: must be wait, reject or interrupt`},
		{"-policy=reject -wait=5s", "-policy reject never waits: remove -wait, or use -policy wait"},
		{"-wait=0 -policy=interrupt", "-policy interrupt must wait for the older answer to stop: remove -wait, or set it to at least 1ms"},
		{"-wait=1s -policy=reject -listen=8080 -redis= -api-key=secret", `-listen "8080": must be host:port, such as 127.0.0.1:8080
-policy reject never waits: remove -wait, or use -policy wait
-redis: must be host:port or a URL such as redis://:password@localhost:6379/0
-api-key requires -upstream`},
		{"-redis-timeout=0", "-redis-timeout: must be 1ms to 1h"},
		{"-replay=1ms", "-replay: must be 0 or at least 1s"},
		{"-replay=0 -replay-prompts", "-replay-prompts requires a -replay of at least 1s"},
		{"-listen=8080", `-listen "8080": must be host:port, such as 127.0.0.1:8080`},
		{"-listen=:99999", `-listen ":99999": must be host:port, such as 127.0.0.1:8080`},
		{"-redis=", "-redis: must be host:port or a URL such as redis://:password@localhost:6379/0"},
		{"-redis=secret@h:1", "-redis: must be host:port or a URL such as redis://:password@localhost:6379/0"},
		{"-redis=redis://u:secret@h:x", "-redis: must be host:port or a URL such as redis://:password@localhost:6379/0"},
		{"-redis=redis://u:/secret@h:1", "-redis: special characters in the password must be percent-encoded, such as %2F for /"},
		{"-redis=redis://u:1?secret@h:1", "-redis: special characters in the password must be percent-encoded, such as %2F for /"},
		{"-redis=redis://u:a@secret#b@h:1", "-redis: special characters in the password must be percent-encoded, such as %2F for /"},
		{"-redis=http://h", "-redis: must be host:port or a URL such as redis://:password@localhost:6379/0: redis: invalid URL scheme: http"},
		{"-upstream=", "-upstream: must be an http or https URL without a query, such as https://api.openai.com/v1"},
		{"-upstream=http://h/v1/chat/completions", "-upstream: must be the base URL: remove /chat/completions"},
		{"-upstream=localhost:8080/v1", "-upstream: must be an http or https URL without a query, such as https://api.openai.com/v1"},
		{"-upstream=http://h/v1?key=secret", "-upstream: must be an http or https URL without a query, such as https://api.openai.com/v1"},
		{"-upstream=http://u:secret@h/v1", "-upstream: must not contain credentials: use -api-key"},
		{"-api-key=secret", "-api-key requires -upstream"},
		{up + " -api-key=sécret", "the API key contains a space or an invalid character: check -api-key and OPENAI_API_KEY"},
	}

	for _, tt := range tests {
		t.Run(tt.args, func(t *testing.T) {
			_, err := parseConfig(strings.Fields(tt.args), noEnv)
			require.EqualError(t, err, tt.message)
			assert.NotContains(t, err.Error(), "secret")
		})
	}
}

func TestLimitFlags(t *testing.T) {
	flags := map[string]func(config) int64{
		"-requests-per-minute": func(c config) int64 { return c.limits.requestsPerMinute },
		"-tokens-per-minute":   func(c config) int64 { return c.limits.tokensPerMinute },
		"-tokens-per-month":    func(c config) int64 { return c.limits.tokensPerMonth },
		"-max-concurrent":      func(c config) int64 { return c.limits.concurrent },
	}

	for name, got := range flags {
		for value, want := range map[string]int64{"0": 0, "1": 1, "1000000": 1_000_000, "999999999999999": 999_999_999_999_999} {
			c, err := parseConfig([]string{name, value}, noEnv)
			require.NoError(t, err)
			assert.Equal(t, want, got(c), name)
			assert.Len(t, c.limits.enabled(), int(min(want, 1)), name)
		}

		for _, value := range []string{"", "-1", "0.5", "1e6", "ten", "1000000000000000", "99999999999999999999"} {
			_, err := parseConfig([]string{name, value}, noEnv)
			require.EqualError(t, err, fmt.Sprintf("invalid value %q for flag %s: must be 0 for no limit, or a whole number from 1 to 999999999999999", value, name))
		}
	}

	c, err := parseConfig(strings.Fields("-requests-per-minute 1 -tokens-per-minute 2 -tokens-per-month 3 -max-concurrent 4 -policy reject -fallback open -replay 0"), noEnv)
	require.NoError(t, err)
	assert.Equal(t, limits{1, 2, 3, 4}, c.limits)
	assert.Len(t, c.limits.enabled(), 4)
}

func TestHelpListsEveryFlag(t *testing.T) {
	for _, arg := range []string{"-h", "-help", "--help"} {
		_, err := parseConfig([]string{arg}, noEnv)
		require.ErrorIs(t, err, flag.ErrHelp)
	}
	for _, name := range []string{"-listen", "-redis", "-redis-wait", "-locker", "-upstream", "-api-key", "-model-delay", "-policy", "-wait", "-fallback", "-replay", "-replay-prompts", "-resume",
		"-requests-per-minute", "-tokens-per-minute", "-tokens-per-month", "-max-concurrent", "OPENAI_API_KEY"} {
		assert.Contains(t, help, name)
	}
}
