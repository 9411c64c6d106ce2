package main

const help = `Usage: chatserver [flags]

An OpenAI-compatible chat server. It answers the messages of each session one
after another, on all pods that share a Redis.

Server:
  -listen host:port       address to listen on; port 0 picks a free port
                          (default 127.0.0.1:8080)
  -redis address          Redis as host:port or as a redis:// URL (default: an
                          embedded Redis for this process only)
  -redis-wait duration    how long to wait for Redis at start-up (default 10s);
                          a server with a -fallback starts without waiting
  -redis-timeout duration time limit of one Redis command (default 500ms)
  -locker kind            the Locker, the same on all pods (default redislock)
                            redislock    arrival order and shared answers across
                                         pods (alias: queue)
                            redsynclock  redsync mutexes with backoff
                                         (alias: redsync)
  -outage-wait duration   how long a message waits for an unavailable Redis
                          before -fallback applies (default 0)
  -fallback mode          what to do while Redis is unavailable (default none)
                            none   reject messages with 503
                            local  lock sessions within this pod only
                            open   answer without locking

Model:
  -upstream URL           base URL of an OpenAI-compatible API, such as
                          https://api.openai.com/v1 (default: a built-in model
                          that quotes the message)
  -api-key key            API key for -upstream (default $OPENAI_API_KEY)
  -upstream-slots n       concurrent model calls of all pods; further messages
                          wait for up to 30s (default 0, which means no limit)
  -model-delay duration   time per token of the built-in model (default 150ms)

Concurrent and repeated messages:
  -policy mode            what a message does if its session is busy
                          (default wait)
                            wait       wait for the running answer
                            reject     fail with a 429 that SDKs do not retry
                            interrupt  stop the running answer and replace it
  -wait duration          how long a message waits before it gets a 429
                          (default 5s with -policy interrupt, 3s with -upstream
                          or -model-delay, and otherwise 10s)
  -replay duration        how long to keep an answer for retries with the same
                          Idempotency-Key; 0 ignores the header (default 10m)
  -replay-prompts         also replay equal messages without an Idempotency-Key
  -resume                 let every streamed answer continue after a disconnect,
                          at GET /v1/sessions/{session}/stream (default: only
                          the answers to the demo page)

Limits per user (default 0, which means no limit):
  -requests-per-minute n
  -tokens-per-minute n
  -tokens-per-month n     tokens per calendar month in UTC
  -max-concurrent n       sessions that are answered concurrently

Money (a limit of 0, the default, means no limit):
  -prices file            prices per million tokens, in the format of
                          examples/chatserver/prices.csv; other models get 400
  -cost-per-month amount  limit per user and calendar month in UTC, such as 2.50
  -service-cost-per-month amount
                          the same for all users together

Clients name their user and session in X-User-ID and X-Session-ID. This example
does not authenticate them. See examples/chatserver/README.md for details.
`
