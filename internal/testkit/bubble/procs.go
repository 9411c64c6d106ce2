//go:build !race || go1.27

package bubble

// maxProcs is GOMAXPROCS during a test. Zero keeps the current value.
const maxProcs = 0
