package toolargs

import (
	"maps"
	"math"
	"regexp"
	"slices"
	"strings"

	"github.com/google/jsonschema-go/jsonschema"
)

// The schemas of MCP servers come from other languages. These functions change them into what jsonschema can enforce.

// dropForeignPatterns removes the patterns that regexp cannot compile, and returns them. The schema must
// only become more lenient, so it also loses each keyword that would reject more without such a pattern.
func dropForeignPatterns(root *jsonschema.Schema) (dropped []string) {
	dropped = foreignPatterns(root)
	if dropped == nil {
		return nil
	}

	for s := range subschemas(root) {
		dropOwnPatterns(s)
		dropDependentKeywords(s)
	}
	return dropped
}

// dropOwnPatterns removes the foreign patterns of s, but not those of its children.
func dropOwnPatterns(s *jsonschema.Schema) {
	if isForeign(s.Pattern) {
		s.Pattern = ""
	}
	if slices.ContainsFunc(slices.Collect(maps.Keys(s.PatternProperties)), isForeign) {
		s.PatternProperties = nil
		s.AdditionalProperties = nil // It would apply to the names that the patterns have matched.
	}
}

// dropDependentKeywords removes the keywords that can reject more if a child of s loses a pattern.
func dropDependentKeywords(s *jsonschema.Schema) {
	s.UnevaluatedProperties = nil
	s.UnevaluatedItems = nil

	if foreignPatterns(s.Not) != nil {
		s.Not = nil
	}
	if foreignPatterns(s.If) != nil {
		s.If, s.Then, s.Else = nil, nil, nil
	}
	if foreignPatterns(&jsonschema.Schema{OneOf: s.OneOf}) != nil {
		s.AllOf = append(s.AllOf, &jsonschema.Schema{AnyOf: s.OneOf})
		s.OneOf = nil
	}
}

func foreignPatterns(root *jsonschema.Schema) (found []string) {
	for s := range subschemas(root) {
		for _, pattern := range slices.AppendSeq([]string{s.Pattern}, maps.Keys(s.PatternProperties)) {
			if isForeign(pattern) {
				found = append(found, pattern)
			}
		}
	}
	return found
}

func isForeign(pattern string) bool {
	_, err := regexp.Compile(pattern)
	return err != nil
}

// normalizeDraft accepts each spelling of a draft's URL, and translates 2019-09 into 2020-12, which is the default.
func normalizeDraft(root *jsonschema.Schema) {
	_, draft, _ := strings.Cut(strings.TrimSuffix(root.Schema, "#"), "://json-schema.org/")
	switch draft {
	case "draft-07/schema":
		root.Schema = "http://json-schema.org/draft-07/schema#"
	case "draft/2020-12/schema":
		root.Schema = ""
	case "draft/2019-09/schema":
		root.Schema = ""
		for s := range subschemas(root) {
			if s.ItemsArray != nil {
				s.PrefixItems, s.ItemsArray = s.ItemsArray, nil
				s.Items, s.AdditionalItems = s.AdditionalItems, nil
			}
		}
	}
}

// dropInexactMultiples removes each multipleOf that a float cannot hold. As floats, 19.99 is no multiple of 0.01.
func dropInexactMultiples(root *jsonschema.Schema) {
	for s := range subschemas(root) {
		if s.MultipleOf != nil && math.Mod(*s.MultipleOf, 1.0/1024) != 0 {
			s.MultipleOf = nil
		}
	}
}

// checkDraft validates a value against an empty schema, because jsonschema rejects an unsupported draft only then.
func checkDraft(draft string) error {
	empty, err := (&jsonschema.Schema{Schema: draft}).Resolve(nil)
	if err != nil {
		return err
	}
	return empty.Validate(true)
}
