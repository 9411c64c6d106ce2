// Package stacks tests the guard behind real routers, middleware and proxies.
//
// TestStacks checks the set-ups in docs/reference/routers.md. TestMatrix runs one streamed answer through
// combinations of features, stacks, mounts, handlers, formats, endings, Lockers and protocols. It has
// one expectation: the stack and the other features do not change the result.
//
// To extend the matrix, add a value to a list:
//
//   - matrix_features_test.go has the features, the presets and the Lockers.
//   - matrix_stacks_test.go has the routers, mounts, compressors and proxies.
//   - matrix_deployment_test.go has the handlers and the endings.
//   - Package fakemodel has the formats.
//
// The new value is then paired with every other value. If a feature is meant to change the result,
// describe the change in scenario.expect. List every limit in the exceptions of matrix_test.go.
//
// TestShortResponses compares a guarded route with the same route without a guard, for handlers that
// never flush. short_routes_test.go has its lists, and acceptedDifferences has its limits.
package stacks
