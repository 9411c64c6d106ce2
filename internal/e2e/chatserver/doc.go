// Package chatserver tests the chat server example and the guard with real clients:
// Chromium, the SDKs of model vendors, and SSE libraries.
package chatserver
