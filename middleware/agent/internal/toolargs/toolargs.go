// Package toolargs connects the JSON Schema of a tool with the Go type of its arguments. It ensures that a
// tool gets exactly the arguments that a person has approved.
package toolargs

import (
	"encoding/json"
	"encoding/json/jsontext"
	jsonv2 "encoding/json/v2"
	"errors"
	"fmt"
	"reflect"
	"strings"

	"github.com/google/jsonschema-go/jsonschema"
)

// A Decoder turns a model's arguments into a value of one type. It is safe for concurrent use.
type Decoder struct {
	// Schema is the schema for the model. It lacks the DroppedPatterns.
	Schema json.RawMessage

	// DroppedPatterns are the patterns that package regexp cannot compile, and that only the tool can check.
	DroppedPatterns []string

	args     reflect.Type
	resolved *jsonschema.Resolved
}

// NewDecoder returns an error if the schema is invalid, or allows arguments that the type args cannot take.
func NewDecoder(args reflect.Type, schemaJSON json.RawMessage) (*Decoder, error) {
	schema := new(jsonschema.Schema)
	if err := json.Unmarshal(schemaJSON, schema); err != nil {
		return nil, fmt.Errorf("the Schema is invalid: %w", err)
	}
	if schema.Type != "object" {
		return nil, errors.New(`the arguments must have the type "object": use a struct or a map`)
	}

	d := &Decoder{Schema: schemaJSON, args: args}
	if args.Kind() == reflect.Map { // An MCP server checks its patterns, and providers refuse a lookahead too.
		d.DroppedPatterns = dropForeignPatterns(schema)
	}
	if d.DroppedPatterns != nil {
		d.Schema, _ = json.Marshal(schema) // It comes from JSON.
	}

	normalizeDraft(schema)
	dropInexactMultiples(schema)
	err := errors.Join(checkDraft(schema.Schema), place{args: args}.checkFields(schema), checkDurations(args, schema))
	if err != nil {
		return nil, err
	}
	d.resolved, err = schema.Resolve(nil)
	return d, err
}

// The schema checks only exact names, so "Cents" must not set the field "cents". Nor may an approved argument vanish.
var exact = jsonv2.JoinOptions(json.DefaultOptionsV1(), jsonv2.MatchCaseInsensitiveNames(false), jsonv2.RejectUnknownMembers(true))

// Decode returns a pointer to the decoded arguments. Its error is for the model.
func (d *Decoder) Decode(arguments string) (any, error) {
	data := []byte(arguments)
	var plain any
	if err := json.Unmarshal(data, &plain); err != nil {
		return nil, err
	}
	if !jsontext.Value(data).IsValid() { // The user could approve one value, and the tool get the other.
		return nil, errors.New("the arguments repeat a name, or are not Unicode")
	}
	if err := d.resolved.Validate(plain); err != nil {
		return nil, errors.New(strings.ReplaceAll(err.Error(), fmt.Sprint(reflect.Value{}), "null"))
	}
	return unmarshal(d.args, arguments, exact)
}

var errPanic = errors.New("the arguments cannot be decoded")

// unmarshal returns a pointer to a new value of the type t. It recovers, because it calls the application's methods.
func unmarshal(t reflect.Type, data string, options jsonv2.Options) (pointer any, err error) {
	defer func() {
		if recover() != nil {
			err = errPanic
		}
	}()
	pointer = reflect.New(t).Interface()
	return pointer, jsonv2.Unmarshal([]byte(data), pointer, options)
}
