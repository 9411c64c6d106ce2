package toolargs

import (
	"encoding/json"
	"maps"
	"reflect"
	"slices"
	"time"

	"github.com/google/jsonschema-go/jsonschema"
)

// anyValue lists the types, because jsonschema would allow only null behind a pointer.
var anyValue = schemaOfTypes("null", "boolean", "number", "string", "array", "object")

// schemaOfTypes allows each value of these JSON types.
func schemaOfTypes(types ...string) *jsonschema.Schema {
	s := &jsonschema.Schema{Types: types}
	if len(types) == 1 {
		s = &jsonschema.Schema{Type: types[0]}
	}
	if slices.Contains(types, "array") { // OpenAI requires an object here, and an empty schema would become true.
		s.Items = &jsonschema.Schema{Description: "an element"}
	}
	return s
}

// SchemaOf derives the schema of the JSON that a type reads.
func SchemaOf(args reflect.Type) (json.RawMessage, error) {
	schema, err := derive(args, &jsonschema.Schema{Type: "integer"})
	if err != nil {
		return nil, err
	}
	return json.Marshal(schema)
}

// derive returns the schema of args, with a given schema for each time.Duration.
func derive(args reflect.Type, duration *jsonschema.Schema) (*jsonschema.Schema, error) {
	own := map[reflect.Type]*jsonschema.Schema{
		reflect.TypeFor[time.Time]():       {Type: "string", Format: "date-time"},
		reflect.TypeFor[time.Duration]():   duration,
		reflect.TypeFor[json.RawMessage](): anyValue,
	}
	addOwnSchemas(own, args)
	maps.DeleteFunc(own, func(_ reflect.Type, s *jsonschema.Schema) bool { return s == nil })
	return jsonschema.ForType(args, &jsonschema.ForOptions{TypeSchemas: own})
}

// addOwnSchemas adds the ownSchema of each type in t.
func addOwnSchemas(own map[reflect.Type]*jsonschema.Schema, t reflect.Type) {
	if _, seen := own[t]; seen {
		return
	}
	own[t] = ownSchema(t)
	if own[t] != nil {
		return
	}

	switch t.Kind() {
	case reflect.Struct:
		for field := range t.Fields() {
			addOwnSchemas(own, field.Type)
		}
	case reflect.Pointer, reflect.Slice, reflect.Array, reflect.Map:
		addOwnSchemas(own, t.Elem())
	}
}
