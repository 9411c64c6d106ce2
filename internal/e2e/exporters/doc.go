// Package exporters runs metrics and tracing with recent versions of Prometheus and
// OpenTelemetry. The tests of those packages use the oldest supported versions.
package exporters
