package main

import (
	"context"
	"fmt"
	"io"
	"net/http"
	"time"

	"github.com/jackc/pgx/v5/pgxpool"
	"golang.org/x/sync/errgroup"
)

const (
	podCount    = 3
	buyerCount  = 120
	saleTimeout = 2 * time.Minute
)

// A sale is the result of selling one item's stock.
type sale struct {
	sold, paid, doubleCharges int
	retries                   int64
	duration                  time.Duration
}

const countSale = `
SELECT count(DISTINCT o.id), count(DISTINCT c.order_id), count(c.id) - count(DISTINCT c.order_id)
FROM reqlock_shop.orders o LEFT JOIN reqlock_shop.charges c ON c.order_id = o.id
WHERE o.item_id = $1`

func runDemo(ctx context.Context, pool *pgxpool.Pool, out io.Writer) error {
	fmt.Fprintf(out, "%d buyers compete for %d items on %d pods, and click \"pay\" twice.\n\n", buyerCount, initialStock, podCount)
	const row = "%-10v  %10v  %11v  %14v  %7v  %7v\n"
	fmt.Fprintf(out, row, "protection", "items sold", "orders paid", "double charges", "retries", "time")
	for _, mode := range protections {
		s, err := runSale(ctx, pool, mode)
		if err != nil {
			return fmt.Errorf("protection %q: %w", mode, err)
		}
		fmt.Fprintf(out, row, mode, s.sold, s.paid, s.doubleCharges, s.retries, fmt.Sprintf("%.2fs", s.duration.Seconds()))
	}
	return nil
}

func runSale(ctx context.Context, pool *pgxpool.Pool, mode protection) (sale, error) {
	ctx, cancel := context.WithTimeout(ctx, saleTimeout)
	defer cancel()
	item, err := addItem(ctx, pool)
	if err != nil {
		return sale{}, err
	}
	c := &client{http: &http.Client{Transport: &http.Transport{MaxIdleConnsPerHost: buyerCount}}}
	for range podCount {
		p, err := startPod(ctx, pool.Config().ConnString(), "127.0.0.1:0", mode, "")
		if err != nil {
			return sale{}, err
		}
		defer p.close()
		c.pods = append(c.pods, p.url)
	}
	defer c.http.CloseIdleConnections()

	start := time.Now()
	buyers, buyersCtx := errgroup.WithContext(ctx)
	for range buyerCount {
		buyers.Go(func() error { return c.buyAndPay(buyersCtx, item) })
	}
	if err := buyers.Wait(); err != nil {
		return sale{}, err
	}
	s := sale{retries: c.retries.Load(), duration: time.Since(start)}
	err = pool.QueryRow(ctx, countSale, item).Scan(&s.sold, &s.paid, &s.doubleCharges)
	return s, err
}
