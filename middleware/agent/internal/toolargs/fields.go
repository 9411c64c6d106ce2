package toolargs

import (
	"encoding/json"
	jsonv2 "encoding/json/v2"
	"errors"
	"fmt"
	"maps"
	"reflect"
	"slices"

	"github.com/google/jsonschema-go/jsonschema"
)

// checkFields decodes a sample of each property, and fails if args has no field of this name and type.
func (p place) checkFields(s *jsonschema.Schema) error {
	if s == nil {
		return nil
	}

	var err error
	for _, sample := range samplesOf(s) {
		err = checkSample(p.args, p.sample(sample))
		if err == nil { // One type is enough.
			break
		}
	}
	if err != nil {
		return err
	}

	for _, name := range slices.Sorted(maps.Keys(s.Properties)) {
		if err := p.property(name).checkFields(s.Properties[name]); err != nil {
			return err
		}
	}
	if len(s.PrefixItems) > 0 { // Items then does not describe the first element.
		return nil
	}
	return p.element().checkFields(s.Items)
}

// preciseErrors does not suit real calls, because it also rejects structs that encoding/json accepts.
var preciseErrors = jsonv2.JoinOptions(exact, json.ReportErrorsWithLegacySemantics(false))

// checkSample ignores the errors that depend on a value, such as an empty UUID.
func checkSample(args reflect.Type, sample string) error {
	_, err := unmarshal(args, sample, preciseErrors)
	e, ok := errors.AsType[*jsonv2.SemanticError](err)
	if !ok {
		return nil
	}

	wrongType := e.Err == nil
	if wrongType || e.Err == jsonv2.ErrUnknownName {
		return fmt.Errorf("the Schema allows arguments like %s, which Args cannot take: change the field, or replace the Schema: %w", sample, err)
	}
	return nil
}
