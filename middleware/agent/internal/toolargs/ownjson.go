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

// guess returns nil unless t decodes itself from other JSON than its Go structure, as uuid.UUID and big.Int do.
// A method declares no schema, so guess tries it with samples.
func (own ownSchemas) guess(t reflect.Type) *jsonschema.Schema {
	readsText := reflect.PointerTo(t).Implements(reflect.TypeFor[encoding.TextUnmarshaler]())
	readsJSON := reflect.PointerTo(t).Implements(reflect.TypeFor[json.Unmarshaler]())
	var zero jsontext.Kind
	if readsJSON && !accepts(t, "{}") {
		zero = kindOfZero(t)
	}

	isStruct := t.Kind() == reflect.Struct
	switch {
	case isStruct && zero == '0':
		return schemaOfTypes("number")
	case zero == '"', readsText:
		return schemaOfTypes("string")
	case !readsJSON:
		return nil
	}

	structure, _ := own.schemaOf(t) // nil if no schema can describe it
	if object := own.optionalObject(t, structure); object != nil {
		return object
	}
	types := acceptedTypes(t, structure)
	if types == nil || readsItsStructure(t, structure) {
		return nil
	}

	isOptional := isStruct && zero == 'n'
	switch {
	case !isOptional && mayValidateItsStructure(t, structure):
		return withTypes(structure, types)
	case zero == 'n':
		return schemaOfTypes(append([]string{"null"}, types...)...)
	}
	return schemaOfTypes(types...)
}

// optionalObject returns the schema of the object in a struct such as Optional[Address], or nil. Such
// a struct also accepts its own structure, but drops all of it.
func (own ownSchemas) optionalObject(t reflect.Type, structure *jsonschema.Schema) *jsonschema.Schema {
	if t.Kind() != reflect.Struct || structure == nil {
		return nil
	}
	isFlag := func(field reflect.StructField) bool { return field.Type.Kind() == reflect.Bool }
	values := slices.DeleteFunc(slices.Collect(t.Fields()), isFlag)
	if len(values) != 1 || values[0].Anonymous {
		return nil
	}
	object, err := own.schemaOf(reflect.PointerTo(values[0].Type))
	if err != nil || (len(object.Properties) == 0 && !isMap(object)) {
		return nil
	}

	isRead := func(s *jsonschema.Schema) bool {
		decoded, _ := unmarshal(t, filledSample(s), exact)
		empty, _ := unmarshal(t, "{}", exact)
		return !reflect.DeepEqual(decoded, empty)
	}
	if isRead(object) && !isRead(structure) {
		return object
	}
	return nil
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

// readsItsStructure reports whether a sample of t's Go structure keeps its meaning.
func readsItsStructure(t reflect.Type, structure *jsonschema.Schema) bool {
	switch {
	case isInteger(t):
		return readsItsInteger(t)
	case emptySample(t) == "":
		return true
	}
	return accepts(t, emptySample(t)) || (structure != nil && accepts(t, filledSample(structure)))
}

// mayValidateItsStructure reports whether t can have rejected the samples of its structure only for their values.
func mayValidateItsStructure(t reflect.Type, structure *jsonschema.Schema) bool {
	hasRightType := func(sample string) bool { return wantedKind(t, sample) == reflect.Invalid }
	return hasParts(structure) && (hasRightType(emptySample(t)) || hasRightType(filledSample(structure)))
}

// readsItsInteger reports whether t reads 1 as 1, or else decodes into an integer before it rejects 1.
func readsItsInteger(t reflect.Type) bool {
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
func acceptedTypes(t reflect.Type, structure *jsonschema.Schema) (types []string) {
	for _, sample := range [][2]string{{"boolean", "true"}, {"number", "1"}, {"string", `"a"`}, {"array", "[]"}} {
		if accepts(t, sample[1]) {
			types = append(types, sample[0])
		}
	}

	switch {
	case types != nil:
		return types
	case wantsString(t), accepts(t, format(timeSample)): // an enum, or a time
		return []string{"string"}
	case isInteger(t), t.Kind() == reflect.Struct && !hasParts(structure): // Only the type itself can reject the wrong one.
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

// hasParts reports whether s allows an object or an array that is not empty.
func hasParts(s *jsonschema.Schema) bool {
	return s != nil && (len(s.Properties) > 0 || s.Items != nil || isMap(s))
}
