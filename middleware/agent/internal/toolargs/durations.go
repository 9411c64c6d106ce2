package toolargs

import (
	"cmp"
	"errors"
	"fmt"
	"maps"
	"reflect"
	"slices"
	"strings"
	"time"

	"github.com/google/jsonschema-go/jsonschema"
)

const durationMark = "time.Duration"

// checkDurations fails if the schema lets a model write nanoseconds into args, and does not name that unit.
func checkDurations(args reflect.Type, schema *jsonschema.Schema) error {
	marked, _ := derive(args, &jsonschema.Schema{Type: "integer", Comment: durationMark}) // nil if only a replaced schema can describe args
	return place{args: args}.checkUnit(marked, schema)
}

// checkUnit walks both schemas together. A description also covers the parts of its value.
func (p place) checkUnit(marked, actual *jsonschema.Schema) error {
	if actual == nil || strings.Contains(strings.ToLower(actual.Description), "nanosecond") {
		return nil
	}
	marked = cmp.Or(marked, new(jsonschema.Schema))
	if p.readsNanoseconds(actual, marked.Comment == durationMark) {
		return fmt.Errorf(`%s is a time.Duration, so a model's 30 would mean 30ns: use an int with its unit in the name, or describe the field as "in nanoseconds"`, p.path)
	}

	errs := []error{
		p.element().checkUnit(marked.Items, actual.Items),
		p.entry().checkUnit(marked.AdditionalProperties, actual.AdditionalProperties),
	}
	for _, name := range slices.Sorted(maps.Keys(actual.Properties)) {
		errs = append(errs, p.property(name).checkUnit(marked.Properties[name], actual.Properties[name]))
	}
	return errors.Join(errs...)
}

// readsNanoseconds decodes a number, because a method can convert it, or store it in another field.
func (p place) readsNanoseconds(s *jsonschema.Schema, isDuration bool) bool {
	samples := samplesOf(s)
	hasNoType := slices.Contains(samples, "null")
	if hasNoType || slices.Contains(samples, "0") {
		isStored, err := p.storesNanoseconds(`30`)
		if isStored || (err != nil && isDuration) { // If a method rejects the sample, only the field's type is known.
			return true
		}
	}

	isStored, _ := p.storesNanoseconds(`"30"`)
	return isStored && (hasNoType || slices.Contains(samples, `""`))
}

func (p place) storesNanoseconds(thirty string) (bool, error) {
	decoded, err := unmarshal(p.args, p.sample(thirty), exact)
	return containsDuration(reflect.ValueOf(decoded), 30, map[uintptr]bool{}), err
}

// containsDuration reports whether d is a part of v. It follows each pointer once, because a value can have a cycle.
func containsDuration(v reflect.Value, d time.Duration, seen map[uintptr]bool) bool {
	var parts []reflect.Value
	switch v.Kind() {
	case reflect.Int64:
		return v.Type() == reflect.TypeFor[time.Duration]() && v.Int() == int64(d)
	case reflect.Pointer:
		if !seen[v.Pointer()] {
			parts = append(parts, v.Elem())
		}
		seen[v.Pointer()] = true
	case reflect.Struct:
		for _, field := range v.Fields() {
			parts = append(parts, field)
		}
	case reflect.Slice, reflect.Array, reflect.Map:
		for _, element := range v.Seq2() {
			parts = append(parts, element)
		}
	}
	return slices.ContainsFunc(parts, func(part reflect.Value) bool { return containsDuration(part, d, seen) })
}
