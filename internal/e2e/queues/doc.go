// Package queues runs the manual's queue consumer and examples/outbox on several processes, with
// asynq, Redis and PostgreSQL.
package queues
