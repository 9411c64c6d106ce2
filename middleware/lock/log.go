package lock

import (
	"context"
	"fmt"
	"log/slog"
	"strings"
)

// LogTo returns an Observer that writes events to log. If log is nil, it uses [slog.Default].
//
// [Lost], [Expired], [Overran], [BackendFailed], [KeptBack], [Degraded], [FallbackBegan],
// failures of a key or quota function, and the denials outcome_unknown and cut_short are warnings.
// [BackendRecovered] and [FallbackEnded] have level Info. All other events have level Debug.
//
// Keys can identify users and are not masked. Keys, subjects and routes are cut after 256
// bytes, and errors after 2 KiB.
func LogTo(log *slog.Logger) Observer {
	return func(ctx context.Context, e Event) {
		l := log
		if l == nil {
			l = slog.Default()
		}
		level := levelOf(e)
		if !l.Enabled(ctx, level) {
			return // Avoid formatting, because every request reports Debug events.
		}
		write := func(msg string, args ...any) { l.Log(ctx, level, msg, shorten(args)...) }
		switch e := e.(type) {
		case Acquired:
			write("reqlock: acquired", "key", e.Key, "fence", e.Fence, "wait", e.Wait, "fallback", e.Fallback)
		case Denied:
			write("reqlock: denied", "key", e.Key, "reason", e.Reason, "wait", e.Wait, "err", e.Err)
		case Abandoned:
			write("reqlock: the client left while waiting", "key", e.Key, "wait", e.Wait)
		case Overran:
			write("reqlock: handler exceeded WithMaxHold, context cancelled", "key", e.Key, "fence", e.Fence, "hold", e.Hold)
		case Released:
			write("reqlock: released", "key", e.Key, "fence", e.Fence, "hold", e.Hold, "err", e.Err)
		case Joined:
			write("reqlock: joined", "key", e.Key, "took", e.Took, "err", e.Err)
		case Replayed:
			write("reqlock: replayed", "key", e.Key, "took", e.Took, "err", e.Err)
		case SlotWaited:
			write("reqlock: wait for a slot ended", "key", e.Key, "pool", e.Pool, "wait", e.Wait, "err", e.Err)
		case Reserved:
			write("reqlock: reserved", "key", e.Key, "subject", e.Subject, "tokens", e.Tokens)
		case Settled:
			write("reqlock: settled", "key", e.Key, "subject", e.Subject, "reserved", e.Reserved, "tokens", e.Tokens, "err", e.Err)
		case FallbackBegan:
			write("reqlock: fallback started", "route", e.Route, "fallback", e.Fallback, "err", e.Err)
		case FallbackEnded:
			write("reqlock: fallback ended", "route", e.Route, "fallback", e.Fallback, "requests", e.Requests, "after", e.After)
		case Lost:
			write("reqlock: lease lost", "key", e.Key, "fence", e.Fence, "err", e.Err)
		case Expired:
			write("reqlock: lease expired without a release", "name", e.Name)
		case BackendFailed:
			write("reqlock: backend unavailable", "err", e.Err)
		case BackendRecovered:
			write("reqlock: backend available again", "backend", e.Backend, "after", e.After)
		case KeptBack:
			write("reqlock: backend restarted, no free key is granted during the grace period", "backend", e.Backend, "for", e.For)
		case Degraded:
			write("reqlock: configuration problem", "err", e.Err)
		case Unprotected:
			write("reqlock: unprotected", "feature", e.Feature, "cause", e.Cause)
		}
	}
}

func levelOf(e Event) slog.Level {
	switch e := e.(type) {
	case Overran, FallbackBegan, Lost, Expired, BackendFailed, KeptBack, Degraded:
		return slog.LevelWarn
	case FallbackEnded, BackendRecovered:
		return slog.LevelInfo
	case Denied:
		if e.Reason == "key_failed" || e.Reason == "quota_failed" || e.Reason == "outcome_unknown" || e.Reason == "cut_short" {
			return slog.LevelWarn
		}
	}
	return slog.LevelDebug
}

const maxLoggedText, maxLoggedError = 256, 2 << 10

// shorten limits the length of log arguments, because they can contain text from a client.
func shorten(args []any) []any {
	for i, arg := range args {
		text, _ := arg.(string)
		limit := maxLoggedText
		if err, ok := arg.(error); ok {
			text, limit = err.Error(), maxLoggedError
		}
		if len(text) > limit {
			args[i] = fmt.Sprintf("%s... (%d bytes)", strings.ToValidUTF8(text[:limit], ""), len(text))
		}
	}
	return args
}
