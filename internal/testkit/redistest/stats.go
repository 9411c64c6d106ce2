package redistest

import (
	"context"
	"slices"
	"strconv"
	"strings"
	"time"
)

// Keys returns the keys that match the pattern ("*" for all), sorted, as
// redis-cli --scan finds them.
func (s *Server) Keys(pattern string) []string {
	s.t.Helper()
	ctx, cancel := context.WithTimeout(context.Background(), patience)
	defer cancel()

	scan := s.client.Scan(ctx, 0, pattern, 1000).Iterator()
	keys := slices.Sorted(scan.Vals(ctx))
	if err := scan.Err(); err != nil {
		s.t.Fatalf("redistest: scan keys: %v", err)
	}

	return slices.Compact(keys) // SCAN may return a key twice
}

// Commands returns how often each named command was called since the server started, according to
// INFO commandstats. Without names, it returns all commands that were called. Names are in lower
// case, and a subcommand has the form "client|setinfo".
//
// The counts include calls by scripts. Only eval, evalsha and fcall always come from a client. Use
// [Server.Monitor] to separate the two. Unlike Monitor, Commands does not slow the server, so it
// suits benchmarks.
func (s *Server) Commands(names ...string) map[string]int64 {
	s.t.Helper()
	ctx, cancel := context.WithTimeout(context.Background(), patience)
	defer cancel()
	info, err := s.client.Info(ctx, "commandstats").Result()
	if err != nil {
		s.t.Fatalf("redistest: read command statistics: %v", err)
	}

	calls := make(map[string]int64)
	for _, name := range names {
		calls[name] = 0
	}

	for line := range strings.Lines(info) {
		// cmdstat_get:calls=2,usec=5,…
		name, stat, ok := strings.Cut(strings.TrimPrefix(line, "cmdstat_"), ":calls=")
		if !ok || len(names) > 0 && !slices.Contains(names, name) {
			continue
		}
		n, _, _ := strings.Cut(stat, ",")
		if calls[name], err = strconv.ParseInt(n, 10, 64); err != nil {
			s.t.Fatalf("redistest: read command statistics: %q: %v", line, err)
		}
	}
	return calls
}

// CPUTime returns the user and system time that the server's process has used.
func (s *Server) CPUTime() (used time.Duration) {
	s.t.Helper()
	ctx, cancel := context.WithTimeout(context.Background(), patience)
	defer cancel()
	info := s.client.InfoMap(ctx, "cpu")
	if err := info.Err(); err != nil {
		s.t.Fatalf("redistest: read CPU time: %v", err)
	}

	for _, field := range []string{"used_cpu_user", "used_cpu_sys"} {
		part, err := time.ParseDuration(info.Item("CPU", field) + "s")
		if err != nil {
			s.t.Fatalf("redistest: read CPU time: %s: %v", field, err)
		}
		used += part
	}
	return used
}
