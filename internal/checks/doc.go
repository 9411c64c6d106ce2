// Package checks groups the tests of the repository itself. depstest checks imports, docstest
// checks the manual against the code, and typecheck checks the code for other operating systems.
// No package may import this group.
package checks
