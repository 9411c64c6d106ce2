// Package sockets tests the code of docs/guides/sockets.md, with two pods, two users and a mock model.
package sockets
