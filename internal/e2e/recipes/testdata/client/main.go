// This program does not use gin. Its HTTP client compiles only with the quic-go that it requires.
package main

import (
	_ "github.com/imroc/req/v3"

	_ "github.com/reqlock/reqlock/httplock"
)

func main() {}
