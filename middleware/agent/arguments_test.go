package agent_test

import (
	"context"
	"encoding/json"
	"fmt"
	"log/slog"
	"math/big"
	"net/netip"
	"testing"
	"testing/synctest"
	"time"
	"uuid"

	"github.com/stretchr/testify/assert"

	"github.com/reqlock/reqlock/middleware/agent"
	"github.com/reqlock/reqlock/middleware/memlock"
)

func TestArgumentsWhoseJSONIsAString(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		type args struct {
			Order uuid.UUID     `json:"order"`
			Hosts []*netip.Addr `json:"hosts"`
		}
		tool := agent.NewTool("find", "", func(_ context.Context, _ agent.CallInfo, a args) (string, error) { return fmt.Sprint(a), nil })
		model := modelFunc(func(context.Context, *agent.Prompt) (*agent.Answer, error) {
			return &agent.Answer{Calls: []agent.Call{{Name: "find", Arguments: `{"order":"f81d4fae-7dec-11d0-a765-00a0c91e6bf6","hosts":["192.0.2.1"]}`}}}, nil
		})
		p := start(t, memlock.New(), agent.Config{Model: model, MaxModelCalls: 1, Tools: []agent.Tool{tool.ReadOnly()}})

		p.send("1", "go")
		assert.Equal(t, "{f81d4fae-7dec-11d0-a765-00a0c91e6bf6 [192.0.2.1]}", p.wait().Turns[1].(*agent.Answer).Calls[0].Result)
	})
}

func TestToolWithItsOwnSchemaGetsExactArguments(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		tool := agent.NewTool("find", "", func(_ context.Context, _ agent.CallInfo, args map[string]json.RawMessage) (string, error) {
			return string(args["order"]), nil
		})
		tool.Schema = []byte(`{"$schema":"http://json-schema.org/draft-07/schema#","type":"object","properties":{"order":{"type":"integer"}}}`)
		model := modelFunc(func(context.Context, *agent.Prompt) (*agent.Answer, error) {
			return &agent.Answer{Calls: []agent.Call{{Name: "find", Arguments: `{"order":9007199254740993}`}, {Name: "find", Arguments: `{"order":"1"}`}}}, nil
		})
		p := start(t, memlock.New(), agent.Config{Model: model, MaxModelCalls: 1, Tools: []agent.Tool{tool.ReadOnly()}})

		p.send("1", "go")
		chat := p.wait()
		assert.Equal(t, "9007199254740993", callsOf(chat)[0].Result)
		assert.Equal(t, agent.CallFailed, callsOf(chat)[1].State)
		assert.Equal(t, "limit", chat.Turns[2].(*agent.Failure).Code)
	})
}

func TestAnotherSpellingDoesNotBypassAReplacedSchema(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		type args struct {
			Cents int `json:"cents"`
		}
		tool := agent.NewTool("refund", "", func(_ context.Context, _ agent.CallInfo, a args) (string, error) { return fmt.Sprint(a.Cents), nil })
		tool.Schema = []byte(`{"type":"object","properties":{"cents":{"maximum":100}}}`)
		model := modelFunc(func(context.Context, *agent.Prompt) (*agent.Answer, error) {
			return &agent.Answer{Calls: []agent.Call{{Name: "refund", Arguments: `{"cents":5,"Cents":999999}`}}}, nil
		})
		p := start(t, memlock.New(), agent.Config{Model: model, MaxModelCalls: 1, Tools: []agent.Tool{tool.WithoutApproval()}})

		p.send("1", "go")
		assert.Regexp(t, `^Not run: .*"Cents"`, callsOf(p.wait())[0].Result)
	})
}

func newWith[Args any](schema string) error {
	tool := agent.NewTool("tool", "", func(context.Context, agent.CallInfo, Args) (string, error) { return "", nil })
	if schema != "" {
		tool.Schema = []byte(`{"type":"object","properties":{"v":` + schema + `}}`)
	}
	_, err := agent.New(memlock.New(), agent.Config{Name: "test", Model: obey, Tools: []agent.Tool{tool}})
	return err
}

type field[T any] struct {
	V T `json:"v"`
}

func TestNewComparesTheSchemaWithTheDecoder(t *testing.T) {
	type Address struct{ City string }
	type named struct {
		Address `json:"address"`
	}
	type quoted struct {
		V int `json:"v,string"`
	}
	for i, err := range []error{
		newWith[field[[]named]](""), newWith[quoted](""), newWith[struct{ V bool }](`{"type":"boolean"}`),
		newWith[field[int]](`{"type":"string"}`), newWith[struct{}](`{"enum":[1]}`),
	} {
		assert.ErrorContains(t, err, "Args cannot take", i)
	}
	assert.Error(t, newWith[field[string]](`{"pattern":"^(?!a)"}`), "Nobody else would check it.")

	for i, err := range []error{
		newWith[quoted](`{"type":"string"}`), newWith[field[int]](`{"type":["string","number","null"]}`), newWith[struct{}](`false`),
		newWith[field[[]byte]](""), newWith[field[[]byte]](`{"type":"string"}`), newWith[field[[2]float64]](""), newWith[field[any]](""),
		newWith[field[time.Duration]](`{"type":"integer","description":"in nanoseconds"}`), newWith[field[*time.Time]](""), newWith[field[json.Number]](""), newWith[field[*json.RawMessage]](""),
		newWith[field[*big.Int]](""), newWith[field[map[string]uuid.UUID]](""), newWith[struct{ *Address }](""), newWith[field[slog.Level]](""),
	} {
		assert.NoError(t, err, i)
	}
}

func TestUserApprovesTheTidiedArguments(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		tool := agent.NewTool("update", "", func(_ context.Context, _ agent.CallInfo, args map[string]json.RawMessage) (string, error) {
			data, err := json.Marshal(args)
			return string(data), err
		})
		tool.Schema = []byte(`{"type":"object","properties":{"owner":{"type":["string","null"]},"title":{"type":"string"},"hours":{"multipleOf":0.5}}}`)
		model := modelFunc(func(context.Context, *agent.Prompt) (*agent.Answer, error) {
			return &agent.Answer{Calls: []agent.Call{{Name: "update", Arguments: `{"title":null,"owner":null}`}, {Name: "update", Arguments: `{"hours":1.2}`}}}, nil
		})
		p := start(t, memlock.New(), agent.Config{Model: model, MaxModelCalls: 1, Tools: []agent.Tool{tool}})

		p.send("1", "go")
		assert.Equal(t, `{"owner":null}`, p.wait().Awaiting.Arguments)
		p.approve()
		calls := callsOf(p.wait())
		assert.Equal(t, `{"owner":null}`, calls[0].Result)
		assert.Equal(t, agent.CallFailed, calls[1].State)
	})
}

// callWith returns the call after the model has sent these arguments, and what the pod has logged.
func callWith[Args any](t *testing.T, schema, arguments string) (call agent.Call, logs *logBuffer) {
	synctest.Test(t, func(t *testing.T) {
		tool := agent.NewTool("tool", "", func(_ context.Context, _ agent.CallInfo, args Args) (string, error) { return fmt.Sprint(args), nil })
		if schema != "" {
			tool.Schema = []byte(schema)
		}
		model := modelFunc(func(context.Context, *agent.Prompt) (*agent.Answer, error) {
			return &agent.Answer{Calls: []agent.Call{{Name: "tool", Arguments: arguments}}}, nil
		})
		p := start(t, memlock.New(), agent.Config{Model: model, MaxModelCalls: 1, Tools: []agent.Tool{tool.ReadOnly()}})
		p.send("1", "go")
		call, logs = callsOf(p.wait())[0], p.logs
	})
	return call, logs
}

// money reads its structure, but writes a string.
type money struct{ Cents int }

func (m money) MarshalJSON() ([]byte, error) { return json.Marshal(fmt.Sprint(m.Cents)) }

func (m *money) UnmarshalJSON(data []byte) error {
	return json.Unmarshal(data, (*struct{ Cents int })(m))
}

func TestArgsThatEncodingJSONAcceptsCanRun(t *testing.T) {
	call, _ := callWith[struct {
		//lint:ignore SA5008 encoding/json ignores this option, so programs have it.
		V []int `json:"v,string"`
	}](t, "", `{"v":[1]}`)
	assert.Equal(t, "{[1]}", call.Result)
	call, _ = callWith[struct{ hidden int }](t, "", `{}`)
	assert.Equal(t, "{0}", call.Result)
	call, _ = callWith[field[money]](t, "", `{"v":{"Cents":5}}`)
	assert.Equal(t, "{{5}}", call.Result)
}

func TestNullOfAMapsKeyDoesNotVanish(t *testing.T) {
	call, _ := callWith[field[map[string]string]](t, "", `{"v":{"label":null}}`)
	assert.Equal(t, agent.CallFailed, call.State)
}

func TestPatternThatOnlyTheServerChecksRejectsNothing(t *testing.T) {
	for _, schema := range []string{
		`"properties":{"v":{"pattern":"^(?!a)"}}`,
		`"properties":{"v":{"not":{"pattern":"^(?!a)"}}}`,
		`"properties":{"v":{"oneOf":[{"pattern":"^(?!a)"},{"pattern":"^a"}]}}`,
		`"properties":{"v":{"if":{"pattern":"^(?!a)"},"then":{"minLength":5}}}`,
		`"properties":{"w":{"pattern":"^(?!a)"},"v":{"oneOf":[{"type":"string"},{"type":"array","items":{"$ref":"#/properties/v/oneOf/0"}}]}}`,
		`"if":{"properties":{"w":{"pattern":"^(?!a)"}}},"then":{"properties":{"v":{}}},"unevaluatedProperties":false`,
		`"patternProperties":{"^(?!a)":{"type":"string"}},"additionalProperties":false`,
	} {
		call, logs := callWith[map[string]any](t, `{"type":"object",`+schema+`}`, `{"v":"a"}`)
		assert.Equal(t, agent.CallDone, call.State, schema)
		assert.Equal(t, 1, logs.count("^(?!a)"))
	}
}

func TestDurationNeedsItsUnit(t *testing.T) {
	assert.ErrorContains(t, newWith[field[[]*time.Duration]](""), "/v is a time.Duration")
	assert.ErrorContains(t, newWith[field[time.Duration]](`{"type":"integer"}`), "in nanoseconds")
	assert.ErrorContains(t, newWith[struct {
		V time.Duration `json:"v,string"`
	}](`{"type":"string"}`), "in nanoseconds")
	assert.NoError(t, newWith[struct {
		V      []time.Duration `jsonschema:"in nanoseconds"`
		hidden time.Duration
	}](""))
}

func TestArgumentsAsModelsWriteThemRun(t *testing.T) {
	type args struct {
		Count int    `json:"count,omitempty"`
		Note  string `json:"note,omitempty"`
	}
	for written, stored := range map[string]string{
		`null`:                    `{}`,
		`{"count":20.0}`:          `{"count":20}`,
		`{"count":20.00}`:         `{"count":20}`,
		`{"count":1,"note":null}`: `{"count":1}`,
	} {
		call, _ := callWith[args](t, "", written)
		assert.Equal(t, agent.CallDone, call.State, written)
		assert.Equal(t, stored, call.Arguments)
	}

	call, _ := callWith[field[float64]](t, `{"type":"object","properties":{"v":{"multipleOf":0.01}}}`, `{"v":19.99}`)
	assert.Equal(t, "{19.99}", call.Result)
	call, _ = callWith[field[int]](t, "", `{"v":null}`)
	assert.Equal(t, agent.CallFailed, call.State)
	assert.NotContains(t, call.Result, "reflect")
}

func TestEachSpellingOfASupportedDraftIsEnforced(t *testing.T) {
	for draft, tuple := range map[string]string{
		"http://json-schema.org/draft-07/schema":        "items",
		"https://json-schema.org/draft-07/schema#":      "items",
		"https://json-schema.org/draft/2019-09/schema":  "items",
		"http://json-schema.org/draft/2020-12/schema":   "prefixItems",
		"https://json-schema.org/draft/2020-12/schema#": "prefixItems",
	} {
		schema := fmt.Sprintf(`{"$schema":%q,"type":"object","properties":{"v":{%q:[{"type":"string"}]}}}`, draft, tuple)
		for arguments, want := range map[string]agent.CallState{`{"v":["a",1]}`: agent.CallDone, `{"v":[1]}`: agent.CallFailed} {
			call, _ := callWith[map[string]json.RawMessage](t, schema, arguments)
			assert.Equal(t, want, call.State, draft)
		}
	}
}
