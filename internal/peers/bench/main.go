package main

import (
	"cmp"
	"context"
	"errors"
	"flag"
	"fmt"
	"io"
	"os"
	"os/signal"
	"runtime"
	"runtime/debug"
	"slices"
	"strings"
	"syscall"
)

type config struct {
	scenarios []scenario
	peers     []peer
	runs      int
	pool      int
	quick     bool
	pairs     bool
	redis     string
	markdown  bool
}

func main() {
	if len(os.Args) == 3 && os.Args[1] == workerFlag {
		work(os.Args[2])
	}
	c := config{scenarios: scenarios, peers: peers}
	flag.Func("scenario", "`scenarios` to run, such as b,f (default all)", func(list string) (err error) {
		c.scenarios, err = pick(scenarios, list, func(s scenario) string { return s.id })
		return err
	})
	flag.Func("only", "`peers` to run, such as reqlock,bsm/redislock (default all)", func(list string) (err error) {
		c.peers, err = pick(peers, list, func(p peer) string { return p.name })
		return err
	})
	flag.IntVar(&c.runs, "runs", 5, "number of runs of each scenario; figures are medians")
	flag.IntVar(&c.pool, "pool", 64, "size of each go-redis pool, except in scenario f; 0 selects the default of go-redis")
	flag.BoolVar(&c.quick, "quick", false, "run each scenario once and briefly, to test the benchmark")
	flag.BoolVar(&c.pairs, "pairs", false, "run the paired comparison on distinct keys instead of the scenarios")
	flag.StringVar(&c.redis, "redis", "", "`host:port` of an otherwise idle redis-server (default: start a new server)")
	flag.BoolVar(&c.markdown, "markdown", false, "print the tables as Markdown")
	flag.Parse()
	ctx, stop := signal.NotifyContext(context.Background(), os.Interrupt, syscall.SIGTERM)
	err := run(ctx, c, os.Stdout, os.Stderr)
	stop()
	if err != nil {
		fmt.Fprintln(os.Stderr, "bench:", err)
		os.Exit(1)
	}
}

// pick returns the elements of all whose names are in a comma-separated list.
func pick[T any](all []T, list string, name func(T) string) ([]T, error) {
	var picked []T
	for want := range strings.SplitSeq(list, ",") {
		i := slices.IndexFunc(all, func(t T) bool { return name(t) == want })
		if i < 0 {
			var names []string
			for _, t := range all {
				names = append(names, name(t))
			}
			return nil, fmt.Errorf("unknown name %q; valid names are %s", want, strings.Join(names, ","))
		}
		picked = append(picked, all[i])
	}
	return picked, nil
}

func run(ctx context.Context, c config, out, progress io.Writer) error {
	if c.runs < 1 {
		return errors.New("-runs must be at least 1")
	}
	if c.pool < 0 {
		return errors.New("-pool must not be negative")
	}
	b := bench{scale: fullScale, pool: c.pool}
	if c.quick {
		b.scale, c.runs = quickScale, 1
	}
	if c.redis == "" {
		addr, stop, err := startRedis()
		if err != nil {
			return err
		}
		defer stop()
		c.redis = addr
	}
	server, err := connect(ctx, c.redis)
	if err != nil {
		return err
	}
	defer server.close()
	b.server = server
	write := writeText
	if c.markdown {
		write = writeMarkdown
	}
	if c.pairs {
		lines, err := b.pairedTable(ctx, c.peers, b.scale.pairs)
		if err == nil {
			write(out, lines)
		}
		return cmp.Or(context.Cause(ctx), err)
	}
	rows, err := b.rows(ctx, c, progress)
	if ctx.Err() != nil { // Ctrl-C also reaches the workers, so err is only a consequence
		return context.Cause(ctx)
	}
	if err != nil {
		return err
	}
	fmt.Fprintln(out, describeRun(c, server))
	failed := false
	for i, s := range c.scenarios {
		fmt.Fprintf(out, "\n(%s) %s\n\n", s.id, s.title)
		write(out, tabulate(s, rows[i]))
		lines, overlapped := problems(rows[i])
		failed = failed || overlapped
		for _, l := range lines {
			fmt.Fprintf(out, "\n%s\n", l)
		}
	}
	if failed {
		return errors.New("two callers held a key concurrently; see the ERROR lines")
	}
	return nil
}

// describeRun returns a line with the versions, the machine and the number of runs.
func describeRun(c config, s *server) string {
	versions := make(map[string]string)
	if info, ok := debug.ReadBuildInfo(); ok {
		for _, d := range info.Deps {
			versions[d.Path] = d.Version
		}
	}
	runs := "one run"
	switch {
	case c.quick:
		runs = "quick: the loads are smaller than in the titles, and the figures are not reliable"
	case c.runs > 1:
		runs = fmt.Sprintf("medians of %d runs", c.runs)
	}
	var names []string
	for _, p := range c.peers {
		names = append(names, strings.TrimSpace(p.name+" "+versions[p.module]))
	}
	return fmt.Sprintf("%s, on go-redis %s; %d cores, %s %s/%s, Redis %s; %s",
		strings.Join(names, ", "), versions["github.com/redis/go-redis/v9"], runtime.NumCPU(), runtime.Version(), runtime.GOOS, runtime.GOARCH, s.version, runs)
}
