// This file keeps the dependencies of an existing service in its go.mod.
package main

import (
	_ "github.com/gin-gonic/gin"
	_ "github.com/go-redsync/redsync/v4"
	_ "github.com/prometheus/client_golang/prometheus"
	_ "go.opentelemetry.io/otel"

	_ "github.com/reqlock/reqlock/middleware/metrics"
	_ "github.com/reqlock/reqlock/middleware/tracing"
)
