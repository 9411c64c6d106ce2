package agent_test

import (
	"context"
	"encoding/json"
	"errors"
	"math/big"
	"strconv"
	"strings"
	"testing"
	"time"

	"github.com/stretchr/testify/assert"

	"github.com/reqlock/reqlock/middleware/agent"
)

// A color is an enum that can only be read.
type color int

func (c *color) UnmarshalJSON(data []byte) error {
	var name string
	err := json.Unmarshal(data, &name)
	*c = color(len(name))
	return err
}

// A size is an enum that compares its raw JSON.
type size int

func (s *size) UnmarshalJSON(data []byte) error {
	if string(data) != `"large"` {
		return errors.New("unknown size")
	}
	*s = 2
	return nil
}

// A year validates its number.
type year int

func (y *year) UnmarshalJSON(data []byte) error {
	if len(data) != 4 {
		return errors.New("a year has four digits")
	}
	return json.Unmarshal(data, (*int)(y))
}

// A level reads a number, but writes a string.
type level int

func (l *level) UnmarshalJSON(data []byte) error { return json.Unmarshal(data, (*int)(l)) }
func (level) MarshalJSON() ([]byte, error)       { return []byte(`"low"`), nil }

// An optional reads only its value.
type optional struct {
	Set   bool
	Value int
}

func (o *optional) UnmarshalJSON(data []byte) error {
	o.Set = true
	return json.Unmarshal(data, &o.Value)
}

// An address validates its structure, and writes null if it is empty.
type address struct{ City string }

func (address) MarshalJSON() ([]byte, error) { return []byte("null"), nil }

func (a *address) UnmarshalJSON(data []byte) error {
	if err := json.Unmarshal(data, (*struct{ City string })(a)); err != nil || a.City == "" {
		return errors.New("an address needs a city")
	}
	return nil
}

func TestTypeThatValidatesItsFieldsLosesNoArgument(t *testing.T) {
	call, _ := callWith[field[address]](t, "", `{"v":{"City":"Rome","zip":"1"}}`)
	assert.Regexp(t, `^Not run: .*zip`, call.Result)
}

func TestFieldsWithTheirOwnJSONCanRun(t *testing.T) {
	type args struct {
		Color color
		Size  size
		Year  year
		Level level
		Opt   optional
		Raw   json.RawMessage
		Big   *big.Int
	}
	call, _ := callWith[args](t, "", `{"Color":"red","Size":"large","Year":2027,"Level":4,"Opt":5,"Raw":7,"Big":12345678901234567890}`)
	assert.Regexp(t, `^{3 2 2027 4 {true 5} \S+ 12345678901234567890}$`, call.Result)
}

// An Item reads an object with a valid SKU, or else only a SKU.
type Item struct {
	SKU      string
	Quantity int
}

func (i *Item) UnmarshalJSON(data []byte) error {
	type plain Item
	if json.Unmarshal(data, (*plain)(i)) != nil || i.SKU == "" {
		return json.Unmarshal(data, &i.SKU)
	}
	if !strings.HasPrefix(i.SKU, "A") {
		return errors.New("unknown SKU")
	}
	return nil
}

// recipients reads a list that is not empty, or else one name.
type recipients []string

func (r *recipients) UnmarshalJSON(data []byte) error {
	if json.Unmarshal(data, (*[]string)(r)) == nil && len(*r) > 0 {
		return nil
	}
	*r = make(recipients, 1)
	return json.Unmarshal(data, &(*r)[0])
}

// tags reads only a string with commas.
type tags []string

func (t *tags) UnmarshalJSON(data []byte) error {
	var list string
	err := json.Unmarshal(data, &list)
	*t = strings.Split(list, ",")
	return err
}

// A price reads only a number, and reports no mismatch of types.
type price struct{ Cents int }

func (p *price) UnmarshalJSON(data []byte) error {
	dollars, err := strconv.ParseFloat(string(data), 64)
	p.Cents = int(dollars * 100)
	return err
}

// An age validates the number that it has decoded.
type age int

func (a *age) UnmarshalJSON(data []byte) error {
	if err := json.Unmarshal(data, (*int)(a)); err != nil || *a >= 18 {
		return err
	}
	return errors.New("too young")
}

// A nullable reads and writes its value, or null.
type nullable[T any] struct {
	Valid bool
	Value T
}

func (n *nullable[T]) UnmarshalJSON(data []byte) error {
	n.Valid = string(data) != "null"
	return json.Unmarshal(data, &n.Value)
}

func (n nullable[T]) MarshalJSON() ([]byte, error) {
	if !n.Valid {
		return []byte("null"), nil
	}
	return json.Marshal(n.Value)
}

func TestTypeKeepsItsStructureUnlessItCannotReadThat(t *testing.T) {
	type args struct {
		Item  Item
		To    recipients
		Tags  tags
		Price price
		Due   nullable[time.Time]
	}
	call, _ := callWith[args](t, "", `{"Item":{"SKU":"A","Quantity":3},"To":["a","b"],"Tags":"c,d","Price":12.5,"Due":"2027-01-10T12:00:00Z"}`)
	assert.Equal(t, "{{A 3} [a b] [c d] {1250} {true 2027-01-10 12:00:00 +0000 UTC}}", call.Result)

	call, _ = callWith[Item](t, "", `{"SKU":"A","Quantity":3}`)
	assert.Equal(t, "{A 3}", call.Result)
	call, _ = callWith[struct{ Item }](t, "", `{"SKU":"A","Quantity":3}`)
	assert.Equal(t, "{{A 3}}", call.Result)
}

func TestOptionalObjectLosesNoArgument(t *testing.T) {
	type args = field[nullable[struct{ City string }]]
	call, _ := callWith[args](t, "", `{"v":{"City":"Rome"}}`)
	assert.Equal(t, "{{true {Rome}}}", call.Result)

	call, _ = callWith[args](t, "", `{"v":{"Valid":true,"Value":{"City":"Rome"}}}`)
	assert.Equal(t, agent.CallFailed, call.State)
}

// Package llm can remove only a leading null from a list of types, and OpenAI needs the items of each array.
func TestDerivedSchemaSuitsTheProviders(t *testing.T) {
	type args struct {
		Age  age
		To   recipients
		List nullable[[]string]
		Raw  json.RawMessage
	}
	schema := string(agent.NewTool("tool", "", func(context.Context, agent.CallInfo, args) (string, error) { return "", nil }).Schema)

	assert.Contains(t, schema, `"Age":{"type":"integer"}`)
	assert.Contains(t, schema, `"To":{"type":["null","array"],"items":{"type":"string"}}`)
	assert.Contains(t, schema, `"List":{"type":["null","array"],"items":{`)
	assert.Equal(t, 3, strings.Count(schema, `"items":{`))
}

// A pause reads up to 20 seconds as a number, or as a text such as "5s".
type pause struct {
	For time.Duration `json:"for"`
}

func (p *pause) UnmarshalJSON(data []byte) (err error) {
	var raw struct{ For json.RawMessage }
	if err := json.Unmarshal(data, &raw); err != nil || raw.For == nil {
		return err
	}
	p.For, err = time.ParseDuration(strings.Trim(string(raw.For), `"s`) + "s")
	p.For = min(p.For, 20*time.Second)
	return err
}

// A retry ignores its delay unless it is enabled.
type retry struct {
	Enabled bool
	Delay   time.Duration
}

func (r *retry) UnmarshalJSON(data []byte) error {
	type plain retry
	err := json.Unmarshal(data, (*plain)(r))
	if !r.Enabled {
		r.Delay = 0
	}
	return err
}

// A timeout reads nanoseconds, or a text such as "30s".
type timeout time.Duration

func (t *timeout) UnmarshalJSON(data []byte) error {
	if json.Unmarshal(data, (*int64)(t)) == nil {
		return nil
	}
	d, err := time.ParseDuration(strings.Trim(string(data), `"`))
	*t = timeout(d)
	return err
}

// A report has two defaults that equal the number with which New tests a unit.
type report[T any] struct {
	Days    int
	Delay   T
	timeout time.Duration
}

func (r *report[T]) UnmarshalJSON(data []byte) error {
	*r = report[T]{Days: 30, timeout: 30 * time.Second}
	type plain report[T]
	return json.Unmarshal(data, (*plain)(r))
}

func TestOwnDurationNeedsAUnitOnlyIfItReadsNanoseconds(t *testing.T) {
	call, _ := callWith[pause](t, "", `{"for":5}`)
	assert.Equal(t, "{5s}", call.Result)
	call, _ = callWith[pause](t, `{"type":"object","properties":{"for":{"type":"string"}}}`, `{"for":"5s"}`)
	assert.Equal(t, "{5s}", call.Result)

	assert.ErrorContains(t, newWith[field[nullable[time.Duration]]](""), "/v is a time.Duration")
	assert.ErrorContains(t, newWith[field[map[string]nullable[[]time.Duration]]](""), "/v is a time.Duration")
	assert.ErrorContains(t, newWith[retry](""), "/Delay is a time.Duration")
	assert.ErrorContains(t, newWith[field[timeout]](""), "/v is a time.Duration")
	assert.NoError(t, newWith[field[timeout]](`{"type":"string"}`))
}

func TestDefaultsDoNotChangeWhatNeedsAUnit(t *testing.T) {
	assert.NoError(t, newWith[report[int]](""))
	assert.ErrorContains(t, newWith[report[time.Duration]](""), "/Delay is a time.Duration")
}
