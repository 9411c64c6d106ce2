package toolargs

import (
	"cmp"
	"encoding/json"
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

// withTypes lets s also allow each value of these JSON types.
func withTypes(s *jsonschema.Schema, types []string) *jsonschema.Schema {
	s.Types = slices.Concat(typesOf(s), types)
	s.Type = ""
	s.Items = cmp.Or(s.Items, schemaOfTypes(types...).Items)
	return s
}

// SchemaOf derives the schema of the JSON that a type reads.
func SchemaOf(args reflect.Type) (json.RawMessage, error) {
	schema, err := derive(args, &jsonschema.Schema{Type: "integer"})
	if err != nil {
		return nil, err
	}
	if args.Kind() == reflect.Struct && slices.Contains(schema.Types, "object") { // A provider sends no other type.
		schema.Type = "object"
		schema.Types = nil
	}
	return json.Marshal(schema)
}

// derive returns the schema of args, with a given schema for each time.Duration.
func derive(args reflect.Type, duration *jsonschema.Schema) (*jsonschema.Schema, error) {
	own := ownSchemas{
		reflect.TypeFor[time.Time]():       {Type: "string", Format: "date-time"},
		reflect.TypeFor[time.Duration]():   duration,
		reflect.TypeFor[json.RawMessage](): anyValue,
	}
	own.add(args)
	return own.schemaOf(args)
}

// ownSchemas has the schema of each type that does not read its Go structure, and nil for each other known type.
type ownSchemas map[reflect.Type]*jsonschema.Schema

func (own ownSchemas) schemaOf(t reflect.Type) (*jsonschema.Schema, error) {
	return jsonschema.ForType(t, &jsonschema.ForOptions{TypeSchemas: own})
}

// add adds each type in t, and then t, whose schema can contain theirs.
func (own ownSchemas) add(t reflect.Type) {
	if _, seen := own[t]; seen {
		return
	}
	own[t] = nil

	switch t.Kind() {
	case reflect.Struct:
		for field := range t.Fields() {
			own.add(field.Type)
			if field.Anonymous && hasParts(own[field.Type]) {
				own[field.Type] = nil // jsonschema rejects a widened structure for an embedded type.
			}
		}
	case reflect.Pointer, reflect.Slice, reflect.Array, reflect.Map:
		own.add(t.Elem())
	}
	own[t] = own.guess(t)
}
