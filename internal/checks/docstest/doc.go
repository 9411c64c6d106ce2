// Package docstest compiles the Go code of the documentation. It also checks the links, the names of
// tests in commands, and the list of causes. It contains only tests. Most files hold the code of the
// pages that they name.
// It also runs the samples of the guides, and the table of docs/reference/presets.md.
package docstest
