package wire

// A FastPath is a script that handles the common case of another script for many commands
// at once. Its reply has one element per command. That element is either the command's
// own reply, or nil if the command must still be sent.
type FastPath struct {
	Script *Script

	// Keys and Args select what Script needs from each command. They are positions in the
	// command's KEYS and ARGV, counted from 1 as in Lua. Script receives the first selected
	// value of all commands, then the second, and so on.
	Keys, Args []int
}

// Combine returns the command that runs the fast path for cmds.
func (f *FastPath) Combine(cmds []Command) Command {
	args := make([]any, 0, 3+len(cmds)*(len(f.Keys)+len(f.Args)))
	args = append(args, "evalsha", f.Script.hash, len(cmds)*len(f.Keys))
	add := func(offset int, positions []int) {
		for _, position := range positions {
			for _, cmd := range cmds {
				args = append(args, cmd.Args[offset+position])
			}
		}
	}
	const numKeysIndex = 2 // in "EVALSHA hash numkeys key... arg..."
	add(numKeysIndex, f.Keys)
	add(numKeysIndex+cmds[0].Script.numKeys.(int), f.Args)
	return Command{Script: f.Script, Args: args}
}
