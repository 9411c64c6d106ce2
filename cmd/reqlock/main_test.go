package main

import (
	"fmt"
	"strings"
	"testing"

	miniserver "github.com/alicebob/miniredis/v2/server"
	"github.com/stretchr/testify/assert"
	"github.com/stretchr/testify/require"

	"github.com/reqlock/reqlock/internal/testkit/redistest"
)

// Users' scripts contain these names.
func TestHelpListsThePermanentNames(t *testing.T) {
	t.Parallel()
	help := check(t, "-h").expect(t, 0)

	for n := range strings.FieldsSeq(`maxmemory-policy appendonly down-after-milliseconds cluster-node-timeout
		min-replicas-to-write min-replicas-max-lag repl-diskless-sync-delay cluster-require-full-coverage
		version replicaof login master replicas sentinels unchecked`) {
		assert.Contains(t, help.output, "\n  "+n+" ")
	}
	assert.NotRegexp(t, `(?m)^ +rediss?://`, help.output, "a URL without quotes")
	assert.Equal(t, help, reqlock(t, nil, "-h"))
}

func TestErrorsGiveAdviceAndNoPassword(t *testing.T) {
	t.Parallel()
	expand := strings.NewReplacer(
		"SECRET", secret,
		"SERVER", redistest.Start(t, "requirepass "+secret).Addr(),
		"CLOSED", redistest.FreeAddr(t),
		"QUOTING", startImitation(t, ""),
		"NEWNODE", redistest.Start(t, "cluster-enabled yes").Addr())

	for args, advice := range map[string]string{
		"":                                      `must be "check"`,
		"redis://:SECRET@SERVER":                `must be "check"`,
		"check":                                 "the address is empty",
		"check -h SERVER":                       "without a flag",
		"check -SECRET SERVER":                  "the flags are",
		"check -accept :SECRET@SERVER":          "names no finding",
		"check SERVER -accept appendonly":       "put flags first",
		"check SERVER SECRET":                   "several addresses",
		"check redis://:SECRET@:0":              "the host is empty",
		"check SECRET://SERVER":                 "rediss://",
		"check redis://:SECRET":                 "percent-encode",
		"check redis://:SECRET%zz@SERVER":       "percent-encode",
		"check redis://CLOSED/SECRET@host":      "percent-encode",
		"check redis://CLOSED#SECRET@host":      "percent-encode",
		"check redis://CLOSED?SECRET@host":      "percent-encode",
		"check CLOSED?password=SECRET%":         "percent-encode",
		"check redis://:SECRETCLOSED":           "percent-encode",
		"check user:SECRET:CLOSED":              "percent-encode",
		"check 127.0.0.1&password=SECRET":       "percent-encode",
		"check CLOSED?addr=[::1%25x=SECRET]:1":  "&addr=host:port",
		"check CLOSED?addr=a?password=SECRET:1": "&addr=host:port",
		"check SERVER?password=SECRET":          "need master_name",
		"check SERVER?master_name=":             "master_name is empty",
		"check :SECRET@SERVER?master_name=m":    "not a sentinel's",
		"check :SECRET@SERVER?addr=CLOSED":      "check each server separately",
		"check SERVER":                          "refuses the login",
		"check :SECRETx@SERVER":                 "refuses the login",
		"check :SECRET@QUOTING":                 "refuses the login",
		"check :SECRET@CLOSED":                  "connection refused",
		"check NEWNODE":                         "has no slots",
	} {
		t.Run(args, func(t *testing.T) {
			reqlock(t, nil, strings.Fields(expand.Replace(args))...).expectError(t, advice)
		})
	}
}

func TestErrorsNameWhyAServerRefusesTheConnection(t *testing.T) {
	t.Parallel()
	full := redistest.Start(t)
	do(t, "CONFIG SET maxclients 1", full) // The connection for this command stays open.

	// Redis never refuses 127.0.0.1 in protected mode, so this server imitates it.
	protected, err := miniserver.NewServer("127.0.0.1:0")
	require.NoError(t, err)
	defer protected.Close()
	require.NoError(t, protected.Register("HELLO", func(peer *miniserver.Peer, _ string, _ []string) {
		peer.WriteError("DENIED Redis is running in protected mode because protected mode is enabled and no password is set")
		peer.Close()
	}))

	for _, format := range []string{"%s", ":" + secret + "@%s", "%s?master_name=m"} {
		check(t, fmt.Sprintf(format, full.Addr())).expectError(t, "maxclients")
		check(t, fmt.Sprintf(format, protected.Addr())).expectError(t, "protected mode")
	}
}

func TestVariableAppliesOnlyWithoutAnArgument(t *testing.T) {
	t.Parallel()
	env := []string{"REDIS_ADDR=redis://" + redistest.Start(t, basicSettings(t)).Addr() + "/1?pool_size=9\n"}

	reqlock(t, env, "check").expect(t, 0)
	reqlock(t, env, "check", "").expectError(t, "the address is empty")
}

func TestAddressIsNoListAndHasNoQuotes(t *testing.T) {
	t.Parallel()
	const password = secret + ",a:1;b"
	expand := strings.NewReplacer(
		"SECRET", password,
		"SERVER", redistest.Start(t, basicSettings(t), "requirepass "+password).Addr(),
		"CLOSED", redistest.FreeAddr(t))

	for address, advice := range map[string]string{
		"redis://:SECRET@SERVER/0,redis://CLOSED/0":           "a list",
		"redis://:SECRET@SERVER/0\nredis://:SECRET@CLOSED/0":  "a list",
		"redis://:SECRET@SERVER/0 CLOSED":                     "a list",
		"redis://:SECRET@SERVER?client_name=a,redis://CLOSED": "a list",
		"redis://:SECRET@SERVER/0,:6380":                      "a list",
		"redis://:SECRET@SERVER/0,/run/redis.sock":            "a list",
		`redis://:SECRET@SERVER/0,"CLOSED"`:                   "a list",
		"redis://:SECRET@SERVER/0|CLOSED":                     "a list",
		"SERVER,CLOSED":                                       "a list",
		"SERVER;CLOSED":                                       "a list",
		`"redis://:SECRET@SERVER"`:                            "quotes",
		`'SERVER'`:                                            "quotes",
	} {
		t.Run(address, func(t *testing.T) {
			check(t, expand.Replace(address)).expectError(t, advice)
		})
	}

	check(t, expand.Replace("redis://:SECRET@SERVER/0?client_name=a@b,c")).expect(t, 0)
	check(t, expand.Replace("redis://:SECRET@SERVER/0,")).expect(t, 0)
}

func TestPasswordOptionCanContainAURL(t *testing.T) {
	t.Parallel()
	const url = "redis://sentinel:26379?master_name=main&password="

	parsed, err := parseAddress(url + "a,redis://b")
	require.NoError(t, err)
	assert.Equal(t, "a,redis://b", parsed.serverLogin.password)

	_, err = parseAddress(url + "a," + url + "a")
	assert.ErrorContains(t, err, "a list")
}

// Servers on loopback cannot announce these addresses.
func TestAddressOfAClusterNode(t *testing.T) {
	for endpoint, want := range map[string]string{
		"192.0.2.1:7000@17000":             "192.0.2.1:7000",
		"192.0.2.1:7000@17000,,shard-id=1": "192.0.2.1:7000",
		"192.0.2.1:7000@17000,node.test":   "node.test:7000",
		"2001:db8::1:7000@17000":           "[2001:db8::1]:7000",
		"127.0.0.1:7000@17000":             "seed.test:7000",
		":7000@17000":                      "seed.test:7000",
	} {
		assert.Equal(t, want, relativeToSeed(parseEndpoint(endpoint), "seed.test:6379"))
	}
}
