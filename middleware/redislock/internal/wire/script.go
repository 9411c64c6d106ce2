package wire

import (
	"crypto/sha1"
	"embed"
	"encoding/hex"
	"strings"
)

// A Script is an immutable Lua script. Unlike redis.Script, it lets the sender
// choose EVAL for the first call, which saves a round trip, and it needs half as
// many allocations.
type Script struct {
	source, hash, numKeys any // boxed once instead of on every call
}

// NewScript returns a Script whose first numKeys arguments are keys.
func NewScript(numKeys int, source string) *Script {
	sum := sha1.Sum([]byte(source))
	return &Script{source, hex.EncodeToString(sum[:]), numKeys}
}

// Source reads the embedded file lua/name and replaces each line "-- include NAME"
// with that file. It panics if a file is missing.
func Source(files embed.FS, name string) string {
	content, err := files.ReadFile("lua/" + name)
	if err != nil {
		panic(err)
	}
	var b strings.Builder
	for line := range strings.Lines(string(content)) {
		if included, ok := strings.CutPrefix(line, "-- include "); ok {
			line = Source(files, strings.TrimSpace(included))
		}
		b.WriteString(line)
	}
	return b.String()
}

// A Command is one Redis command.
type Command struct {
	Script *Script // nil for a plain command
	Args   []any   // a *string is sent as its value and saves an allocation

	FastPath *FastPath // optional; can run this command together with others
}

// Command returns an EVALSHA command for the script.
func (s *Script) Command(keysAndArgs ...any) Command {
	args := append(make([]any, 0, 3+len(keysAndArgs)), "evalsha", s.hash, s.numKeys)
	return Command{Script: s, Args: append(args, keysAndArgs...)}
}

// IncludeSource turns EVALSHA into EVAL. It leaves a plain command unchanged.
func (c Command) IncludeSource() {
	if c.Script != nil {
		c.Args[0], c.Args[1] = "eval", c.Script.source
	}
}
