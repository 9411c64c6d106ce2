// Package tempdb lets the examples run without a database of your own. Do not use it in a
// service: its data is deleted when the process ends.
package tempdb

import (
	"errors"

	"github.com/reqlock/reqlock/internal/pgserver"
)

// Start runs the installed PostgreSQL on loopback, and returns the URL of an empty database.
// stop ends the server and deletes its files.
func Start() (url string, stop func() error, err error) {
	server, err := pgserver.New()
	if err != nil {
		return "", nil, err
	}
	if err := server.Start(); err != nil {
		return "", nil, errors.Join(err, server.Close())
	}
	return server.URL("postgres"), server.Close, nil
}
