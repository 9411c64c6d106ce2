// Package webhooks sends deliveries that the Standard Webhooks library signs and verifies.
package webhooks
