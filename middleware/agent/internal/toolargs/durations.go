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

// readsNanoseconds tries each way in which s lets a model write 30.
func (p place) readsNanoseconds(s *jsonschema.Schema, isDuration bool) bool {
	allows := func(name string) bool { return typesOf(s) == nil || slices.Contains(typesOf(s), name) }
	if allows("string") && p.stores(`"30"`, 30*time.Nanosecond) {
		return true
	}
	if !allows("integer") && !allows("number") {
		return false
	}

	if isDuration { // A method can also drop or raise the sample, so it must show that it converts it.
		return !p.converts(3) && !p.converts(30) // One of the two can be outside the method's range.
	}
	return p.stores(`30`, 30*time.Nanosecond) || p.isNamedDuration()
}

var largerUnits = []time.Duration{time.Microsecond, time.Millisecond, time.Second, time.Minute, time.Hour, 24 * time.Hour}

// converts reports whether a method stores n in a larger unit. A default of that length would also appear for n+1.
func (p place) converts(n int) bool {
	return slices.ContainsFunc(largerUnits, func(unit time.Duration) bool {
		d := time.Duration(n) * unit
		return p.stores(format(n), d) && !p.stores(format(n+1), d)
	})
}

// isNamedDuration reports whether a type such as "type Timeout time.Duration" reads 30 like the text of 30ns.
// It also tries 31, because a field with the default 30 keeps that value if it rejects the text.
func (p place) isNamedDuration() bool {
	same := func(a, b string) bool { return reflect.DeepEqual(p.decode(a), p.decode(b)) }
	return same(`30`, `"0.03us"`) && same(`31`, `"0.031us"`) && !same(`30`, `31`)
}

func (p place) stores(value string, d time.Duration) bool {
	return containsDuration(reflect.ValueOf(p.decode(value)), d, map[uintptr]bool{})
}

// decode ignores an error, because a method can reject arguments that have only this value.
func (p place) decode(value string) any {
	decoded, _ := unmarshal(p.args, p.sample(value), exact)
	return decoded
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
