//go:build !linux

package main

import "time"

// occupyProcessor keeps other goroutines off this goroutine's processor for d.
func occupyProcessor(d time.Duration) {
	for start := time.Now(); time.Since(start) < d; {
	}
}
