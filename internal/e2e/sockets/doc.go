// Package sockets tests examples/sockets as two processes on real Redis, with a mock model and a mock of Telegram.
// The tests of its page and of its guide's commands are in package examples.
package sockets
