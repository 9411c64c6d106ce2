// Package stalls runs pods whose stores stall or are slow, and pods that are paused, throttled or overloaded.
package stalls
