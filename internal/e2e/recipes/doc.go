// Package recipes tests the recipes in docs/guides that add reqlock to an existing service. It also checks
// that installing reqlock raises none of the service's versions, and that a guard leaves other middleware working.
package recipes
