package toolargs

import (
	"encoding"
	"encoding/json"
	"encoding/json/jsontext"
	"errors"
	"reflect"
	"slices"

	"github.com/google/jsonschema-go/jsonschema"
)

// ownSchema returns nil unless t decodes itself from other JSON than its Go structure, as uuid.UUID and big.Int do.
// A method declares no schema, so ownSchema tries it with samples.
func ownSchema(t reflect.Type) *jsonschema.Schema {
	readsText := reflect.PointerTo(t).Implements(reflect.TypeFor[encoding.TextUnmarshaler]())
	readsJSON := reflect.PointerTo(t).Implements(reflect.TypeFor[json.Unmarshaler]())
	var zero jsontext.Kind
	if readsJSON && !accepts(t, "{}") {
		zero = kindOfZero(t)
	}

	isStruct := t.Kind() == reflect.Struct
	isNullable := isStruct && zero == 'n'
	switch {
	case isStruct && zero == '0':
		return schemaOfTypes("number")
	case zero == '"', readsText:
		return schemaOfTypes("string")
	case !readsJSON, !isNullable && mayReadItsStructure(t):
		return nil
	}

	types := acceptedTypes(t)
	switch {
	case types == nil:
		return nil
	case zero == 'n':
		return schemaOfTypes(append([]string{"null"}, types...)...)
	}
	return schemaOfTypes(types...)
}

func accepts(t reflect.Type, data string) bool {
	_, err := unmarshal(t, data, exact)
	return err == nil
}

// kindOfZero returns the kind of the JSON of the zero value, or 0 unless t can also read that JSON.
func kindOfZero(t reflect.Type) jsontext.Kind {
	defer func() { _ = recover() }()
	data, _ := json.Marshal(reflect.New(t).Interface())
	if !accepts(t, string(data)) {
		return 0
	}
	return jsontext.Value(data).Kind()
}

// mayReadItsStructure reports whether the JSON of t's Go structure can keep its meaning. A method that
// validates its value can reject the plainest sample, so only a mismatch of types shows that it cannot.
func mayReadItsStructure(t reflect.Type) bool {
	if isInteger(t) {
		return mayReadItsInteger(t)
	}

	switch t.Kind() {
	case reflect.Struct, reflect.Map:
		return accepts(t, "{}") || (wantedKind(t, "{}") == reflect.Invalid && !hasNoProperties(t))
	case reflect.Slice, reflect.Array:
		return wantedKind(t, "[]") == reflect.Invalid
	}
	return true
}

// mayReadItsInteger reports whether t reads 1 as 1, or else decodes into an integer before it rejects 1.
func mayReadItsInteger(t reflect.Type) bool {
	one, err := unmarshal(t, "1", exact)
	if err != nil {
		wanted := wantedKind(t, `"a"`)
		return reflect.Int <= wanted && wanted <= reflect.Uint64
	}
	return reflect.ValueOf(one).Elem().Equal(reflect.ValueOf(1).Convert(t))
}

// wantedKind returns the kind into which t has failed to decode sample, or Invalid without such a mismatch.
func wantedKind(t reflect.Type, sample string) reflect.Kind {
	_, err := unmarshal(t, sample, exact)
	if e, ok := errors.AsType[*json.UnmarshalTypeError](err); ok && e.Type != nil && e.Err == nil {
		return e.Type.Kind()
	}
	return reflect.Invalid
}

func isInteger(t reflect.Type) bool { return reflect.Zero(t).CanInt() || reflect.Zero(t).CanUint() }

// acceptedTypes returns the JSON types that t can read instead of its structure, or nil if nothing shows any.
func acceptedTypes(t reflect.Type) (types []string) {
	for _, sample := range [][2]string{{"boolean", "true"}, {"number", "1"}, {"string", `"a"`}, {"array", "[]"}} {
		if accepts(t, sample[1]) {
			types = append(types, sample[0])
		}
	}

	switch {
	case types != nil:
		return types
	case wantsString(t), accepts(t, `"2006-01-02T15:04:05Z"`): // an enum, or a time
		return []string{"string"}
	case isInteger(t), hasNoProperties(t): // Only the type itself can reject the wrong one.
		return []string{"number", "string"}
	}
	return nil
}

// wantsString reports whether t rejects each other kind of JSON, because it decodes into a string.
func wantsString(t reflect.Type) bool {
	for _, sample := range []string{"1", "[]", "{}"} {
		if wantedKind(t, sample) != reflect.String {
			return false
		}
	}
	return true
}

// hasNoProperties reports whether t is a struct whose schema would allow only an empty object.
func hasNoProperties(t reflect.Type) bool {
	isProperty := func(field reflect.StructField) bool { return field.IsExported() && !field.Anonymous }
	return t.Kind() == reflect.Struct && !slices.ContainsFunc(reflect.VisibleFields(t), isProperty)
}
