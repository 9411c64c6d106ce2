package wire

import "time"

// Timeouts holds the time limits that follow from redislock.WithTimeout.
type Timeouts struct {
	// Step bounds one step of a call: the dial, the handshake or the command.
	Step time.Duration

	// Call bounds all steps and retries of a call together. By default it leaves time
	// to connect to a server that takes 300 ms per command.
	Call time.Duration

	// Transit is how long an abandoned command is assumed to stay on its way to Redis.
	// Tombstones must last at least this long.
	Transit time.Duration
}

// NewTimeouts derives all limits from the limit of one step.
func NewTimeouts(step time.Duration) Timeouts {
	call := step * 8 / 5
	return Timeouts{Step: step, Call: call, Transit: max(10*time.Second, 2*call)}
}
