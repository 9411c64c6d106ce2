package once

import (
	"encoding/json"
	"errors"
	"fmt"
	"strings"
)

// The data of a record starts with one of these tags. A later format must use new tags, which this
// version treats as unreadable.
const (
	tagClaim   = "c"
	tagResult  = "r" // followed by the JSON encoding of the result
	tagLost    = "l" // followed by the reason why a successful function has no stored result
	tagUnknown = "u" // the function panicked, or failed after its lease was lost
)

// maxResult is the size of the largest encoded result.
const maxResult = 1 << 20

var errUnreadable = errors.New("the record has an unknown format, possibly that of a newer version")

func encode(v any) (string, error) {
	encoded, err := json.Marshal(v)
	switch {
	case err != nil:
		return "", fmt.Errorf("encode the result: %w", err)
	case len(encoded) > maxResult:
		return "", fmt.Errorf("the result has %d bytes as JSON, and the limit is %d", len(encoded), maxResult)
	}
	return tagResult + string(encoded), nil
}

// decode returns the result in the data of a written record.
func decode[T any](data string) (v T, err error) {
	if reason, ok := strings.CutPrefix(data, tagLost); ok {
		return v, resultLost(reason)
	}
	encoded, ok := strings.CutPrefix(data, tagResult)
	if !ok {
		return v, errUnreadable
	}
	if err := json.Unmarshal([]byte(encoded), &v); err != nil {
		return *new(T), fmt.Errorf("decode the result: %w", err)
	}
	return v, nil
}

func resultLost(reason string) error {
	return errors.New("the function has succeeded, but its result was not stored: " + reason)
}

// isComplete reports whether the data of a written record proves that the function has succeeded.
func isComplete(data string) (bool, error) {
	switch {
	case strings.HasPrefix(data, tagResult), strings.HasPrefix(data, tagLost):
		return true, nil
	case data == tagUnknown:
		return false, nil
	}
	return false, errUnreadable
}
