package toolargs

import (
	"reflect"
	"slices"

	"github.com/google/jsonschema-go/jsonschema"
)

const timeSample = "2006-01-02T15:04:05Z"

func typesOf(s *jsonschema.Schema) []string {
	if s.Type != "" {
		return []string{s.Type}
	}
	return s.Types
}

// isMap reports whether a derived schema is that of a map. A struct's AdditionalProperties allow nothing.
func isMap(s *jsonschema.Schema) bool {
	return s.AdditionalProperties != nil && s.AdditionalProperties.Not == nil
}

var sampleByType = map[string]string{"boolean": "false", "integer": "0", "number": "0", "string": `""`, "array": "[]", "object": "{}"}

// samplesOf returns a value for each type of s. Without a type, null at least tests the property's name.
func samplesOf(s *jsonschema.Schema) (samples []string) {
	for _, name := range typesOf(s) {
		if sample, ok := sampleByType[name]; ok {
			samples = append(samples, sample)
		}
	}
	if samples == nil && s.Not == nil { // The schema false forbids a name, so that needs no field.
		return []string{"null"}
	}
	return samples
}

// emptySample returns the JSON of an empty t, or "" unless that is an object or an array.
func emptySample(t reflect.Type) string {
	switch t.Kind() {
	case reflect.Struct, reflect.Map:
		return "{}"
	case reflect.Slice, reflect.Array:
		return "[]"
	}
	return ""
}

// filledSample returns JSON for a derived schema, in which no value is empty.
func filledSample(s *jsonschema.Schema) string { return format(filledValue(s)) }

func filledValue(s *jsonschema.Schema) any {
	has := func(name string) bool { return slices.Contains(typesOf(s), name) }
	switch {
	case s.Format == "date-time":
		return timeSample
	case has("boolean"):
		return true
	case has("integer"), has("number"):
		return 1
	case has("array"):
		return []any{filledValue(s.Items)}
	case isMap(s):
		return map[string]any{"1": filledValue(s.AdditionalProperties)}
	case has("object"):
		object := map[string]any{}
		for name, property := range s.Properties {
			object[name] = filledValue(property)
		}
		return object
	}
	return "a"
}
