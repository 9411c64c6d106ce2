// Package recipes tests that reqlock fits into a service that already exists. Installing it must
// not raise the service's versions, a guard must leave other middleware working, and the recipes in
// docs/guides must work.
package recipes
