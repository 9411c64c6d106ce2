package main

import (
	"bytes"
	"net"
	"slices"
	"strconv"
	"strings"
	"sync/atomic"
)

// A commandCounter counts the commands that this process sends on all its connections. The
// statistics of Redis cannot provide this number, because they include the commands in scripts.
type commandCounter struct{ sent atomic.Int64 }

// wrap returns a connection whose commands are counted, unless c is nil. The connection embeds a
// *net.TCPConn, because clients check its socket.
func (c *commandCounter) wrap(conn net.Conn, err error) (net.Conn, error) {
	if err != nil || c == nil {
		return conn, err
	}
	return &countingConn{TCPConn: conn.(*net.TCPConn), parser: commandParser{counter: c}}, nil
}

type countingConn struct {
	*net.TCPConn
	parser commandParser // needs no mutex, because no client writes concurrently
}

func (c *countingConn) Write(b []byte) (int, error) {
	c.parser.parse(b) // before the write, so that the count precedes the reply
	return c.TCPConn.Write(b)
}

// A commandParser finds the commands in the bytes that a client sends, such as
// "*2\r\n$3\r\nGET\r\n$1\r\nk\r\n". A command can be split across writes.
type commandParser struct {
	counter *commandCounter
	line    []byte // start of an incomplete line
	body    int    // remaining bytes of an argument, including its line end
	name    bool   // whether the next argument is the command name, which is parsed as a line
}

func (p *commandParser) parse(b []byte) {
	for len(b) > 0 {
		if p.body > 0 {
			n := min(p.body, len(b))
			p.body -= n
			b = b[n:]
			continue
		}
		end := bytes.IndexByte(b, '\n') + 1
		if end == 0 {
			p.line = append(p.line, b...)
			return
		}
		line := b[:end]
		if len(p.line) > 0 {
			line = append(p.line, line...)
		}
		p.parseLine(line)
		p.line = p.line[:0]
		b = b[end:]
	}
}

// parseLine handles one line: the number of arguments, the length of the next argument, or a
// command name.
func (p *commandParser) parseLine(line []byte) {
	switch {
	case line[0] == '*':
		p.name = true
	case line[0] != '$':
		p.counter.count(string(bytes.TrimSpace(line)))
		p.name = false
	case !p.name:
		n, _ := strconv.Atoi(string(bytes.TrimSpace(line[1:])))
		p.body = n + len("\r\n")
	}
}

func (c *commandCounter) count(name string) {
	if !strings.EqualFold(name, "ping") && !isHandshake(name) {
		c.sent.Add(1)
	}
}

// isHandshake reports whether clients use a command only to set up a connection. The name can
// include a subcommand, as in client|setinfo.
func isHandshake(name string) bool {
	name, _, _ = strings.Cut(name, "|")
	return slices.ContainsFunc([]string{"hello", "client", "cluster"}, func(s string) bool { return strings.EqualFold(s, name) })
}
