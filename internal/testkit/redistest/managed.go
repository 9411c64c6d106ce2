package redistest

import (
	"bytes"
	"context"
	"fmt"
	"io"
	"net"

	"github.com/redis/go-redis/v9"
)

// Managed imitates another product by putting Lua code before each script. The real server
// then lacks the original script, so the Locker repeats every EVALSHA as EVAL.
type Managed struct {
	Prelude                 string
	DropsScriptsWithoutKeys bool
}

// The error texts are those of ElastiCache Serverless.
const (
	refuseScriptsWithoutKeys = `if #KEYS == 0 then
		return redis.error_reply('ERR Lua scripts without any input keys are not supported.')
	end `
	RefusePublish = `local redis = setmetatable({pcall = function(command, ...)
		if command == 'PUBLISH' then return {err = 'ERR Script attempted to access keys that do not hash to the same slot'} end
		return redis.pcall(command, ...)
	end}, {__index = redis}) `
)

// Serverless imitates ElastiCache Serverless.
var Serverless = Managed{Prelude: refuseScriptsWithoutKeys + RefusePublish}

// Client returns a client whose commands pass through m to the server of o.
func (m Managed) Client(o *redis.Options) *redis.Client {
	dial := o.Dialer
	if dial == nil {
		dial = new(net.Dialer).DialContext
	}

	o.Dialer = func(ctx context.Context, network, addr string) (net.Conn, error) {
		conn, err := dial(ctx, network, addr)
		if err != nil {
			return nil, err
		}
		return &managedConn{Conn: conn, server: m}, nil
	}
	return redis.NewClient(o)
}

// A managedConn changes the scripts that a client sends.
type managedConn struct {
	net.Conn
	server  Managed
	pending []byte // start of an incomplete command
}

func (c *managedConn) Write(p []byte) (int, error) {
	c.pending = append(c.pending, p...)
	var out []byte
	for {
		args, rest, err := cutCommand(c.pending)
		if err != nil {
			_, err = c.Conn.Write(out)
			return len(p), err
		}
		c.pending = rest

		if args[0] == "eval" {
			if c.server.DropsScriptsWithoutKeys && args[2] == "0" {
				continue
			}
			args[1] = c.server.Prelude + args[1]
		}

		out = fmt.Appendf(out, "*%d\r\n", len(args))
		for _, arg := range args {
			out = fmt.Appendf(out, "$%d\r\n%s\r\n", len(arg), arg)
		}
	}
}

// cutCommand parses the first command in b. It returns an error if that command is incomplete.
func cutCommand(b []byte) (args []string, rest []byte, err error) {
	r := bytes.NewBuffer(b)
	var count, size int
	if _, err := fmt.Fscanf(r, "*%d\n", &count); err != nil {
		return nil, nil, err
	}

	for range count {
		if _, err := fmt.Fscanf(r, "$%d\n", &size); err != nil || r.Len() < size+2 {
			return nil, nil, io.ErrUnexpectedEOF
		}
		args = append(args, string(r.Next(size + 2)[:size]))
	}
	return args, r.Bytes(), nil
}
