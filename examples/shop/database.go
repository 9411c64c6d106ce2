package main

import (
	"context"
	"errors"
	"regexp"
	"strings"
	"time"

	"github.com/jackc/pgx/v5/pgxpool"
)

// ambiguousURL matches a URL whose password may have an unescaped @ or /. pgx reads parts of such a
// password as the host or the database. The URL can also be valid, as with ?user=shop@example.com.
var ambiguousURL = regexp.MustCompile(`://.*[@/].*@`)

// simpleURL matches a URL in which pgx can find the password, and so masks it in its errors.
var simpleURL = regexp.MustCompile(`^postgres(ql)?://[\w.-]*(:[^@/]*)?@[^@]*$`)

// openDatabase is like pgxpool.New, but hides the errors that can contain a part of the password.
func openDatabase(ctx context.Context, url string) (*pgxpool.Pool, error) {
	const advice = "check its scheme and parameters, and percent-encode the password, such as %40 for @ and %2F for /"

	options, err := pgxpool.ParseConfig(url)
	masksPassword := simpleURL.MatchString(url) && !strings.Contains(strings.ToLower(url), "password=")
	if err != nil && masksPassword {
		return nil, err
	}
	if err != nil || misreadsPassword(options) {
		return nil, errors.New("the value is invalid: " + advice)
	}

	db, err := pgxpool.NewWithConfig(context.Background(), options)
	if err != nil || !ambiguousURL.MatchString(url) {
		return db, err
	}

	ctx, cancel := context.WithTimeout(ctx, 30*time.Second)
	defer cancel()
	if err := db.Ping(ctx); err != nil {
		db.Close()
		return nil, errors.New("cannot connect with this URL: " + advice)
	}
	return db, nil
}

// misreadsPassword reports whether pgx has read a password as a part of a parameter's name or of the
// host. The server or DNS would receive that text, and its error would quote it.
func misreadsPassword(options *pgxpool.Config) bool {
	for name := range options.ConnConfig.RuntimeParams {
		if strings.Contains(name, "@") {
			return true
		}
	}

	host := options.ConnConfig.Host
	isUnixSocket := strings.HasPrefix(host, "/")
	return !isUnixSocket && strings.ContainsAny(host, "@=")
}
