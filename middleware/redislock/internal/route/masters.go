package route

import (
	"context"
	"sync"

	"github.com/redis/go-redis/v9"

	"github.com/reqlock/reqlock/middleware/redislock/internal/node"
)

func (s single) Masters(context.Context) ([]*node.Server, error) {
	return []*node.Server{s.Server}, nil
}

func (c *cluster) Masters(ctx context.Context) (masters []*node.Server, err error) {
	ctx, cancel := context.WithTimeout(ctx, refreshSteps*c.env.Timeouts.Step)
	defer cancel()
	var mu sync.Mutex
	err = c.slots.ForEachMaster(ctx, func(_ context.Context, client *redis.Client) error {
		srv, err := c.serverAt(client.Options().Addr)
		if err != nil {
			return err
		}
		mu.Lock()
		defer mu.Unlock()
		masters = append(masters, srv)
		return nil
	})
	return masters, err
}
