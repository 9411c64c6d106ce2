// Advisories fails if a dependency has a security advisory whose fix its module could require:
//
//	go run ./internal/checks/advisories [-db URL] DIRECTORY...
//
// Each directory is a module. A fix counts if it needs no newer Go than that module does. It
// counts even if no code calls the affected function, because the scanners of applications
// report our minimum versions. Imports of tests do not count.
package main

import (
	"bytes"
	"encoding/json"
	"errors"
	"flag"
	"fmt"
	"go/version"
	"io"
	"log"
	"os/exec"
	"slices"
	"strings"
)

const govulncheck = "golang.org/x/vuln/cmd/govulncheck@v1.10.0"

func main() {
	log.SetFlags(0)
	database := flag.String("db", "https://vuln.go.dev", "the `URL` of the database, as for govulncheck")
	flag.Parse()
	if flag.NArg() == 0 {
		log.Fatal("usage: advisories [-db URL] DIRECTORY...")
	}

	var errs []error
	for _, dir := range flag.Args() {
		if err := check(log.Writer(), dir, *database); err != nil {
			errs = append(errs, fmt.Errorf("advisories: module %s:\n%w", dir, err))
		}
	}
	if err := errors.Join(errs...); err != nil {
		log.Fatal(err)
	}
}

// check returns an error for each advisory that the module in dir can fix. It writes the other advisories to notes.
func check(notes io.Writer, dir, database string) error {
	advisories, err := scan(dir, database)
	if err != nil {
		return err
	}
	oldestGo, err := requiredGo(dir)
	if err != nil {
		return err
	}

	var fixable []error
	for _, a := range advisories {
		if a.fixedIn == "" {
			fmt.Fprintf(notes, "%s: %s in %s has no fix\n", dir, a.id, a.module)
			continue
		}

		fix := a.module + "@" + a.fixedIn
		fixGo, err := requiredGo(dir, fix)
		if err != nil {
			return err
		}
		if version.Compare(fixGo, oldestGo) > 0 {
			fmt.Fprintf(notes, "%s: %s is fixed in %s, which needs %s\n", dir, a.id, fix, fixGo)
			continue
		}
		fixable = append(fixable, fmt.Errorf("%s is fixed in %s", a.id, fix))
	}
	return errors.Join(fixable...)
}

// An advisory affects the version of a module that go.mod selects.
type advisory struct {
	id      string
	module  string
	fixedIn string // empty if no version has a fix
}

// A scanMessage is an element of govulncheck's JSON output.
type scanMessage struct {
	Finding *struct {
		OSV          string
		FixedVersion string `json:"fixed_version"`
		Trace        []struct{ Module string }
	}
}

// scan returns the advisories of all modules that the packages in dir import. It omits the
// standard library, because the application chooses the toolchain.
func scan(dir, database string) ([]advisory, error) {
	// With JSON output, govulncheck fails only if it cannot scan, as when the database is unreachable.
	output, err := runGo(dir, "run", govulncheck, "-db", database, "-format", "json", "-scan", "package", "./...")
	if err != nil {
		return nil, err
	}

	var advisories []advisory
	for messages := json.NewDecoder(bytes.NewReader(output)); messages.More(); {
		var message scanMessage
		if err := messages.Decode(&message); err != nil {
			return nil, fmt.Errorf("govulncheck: %w", err)
		}
		if message.Finding == nil {
			continue
		}

		a := advisory{id: message.Finding.OSV, module: message.Finding.Trace[0].Module, fixedIn: message.Finding.FixedVersion}
		if a.module != "stdlib" && !slices.Contains(advisories, a) {
			advisories = append(advisories, a)
		}
	}
	return advisories, nil
}

// requiredGo returns the Go version that a module requires, such as "go1.25.0".
// Without an argument, that is the module in dir.
func requiredGo(dir string, module ...string) (string, error) {
	output, err := runGo(dir, append([]string{"list", "-m", "-f", "go{{.GoVersion}}"}, module...)...)
	return strings.TrimSpace(string(output)), err
}

func runGo(dir string, args ...string) ([]byte, error) {
	var stderr bytes.Buffer
	cmd := exec.Command("go", args...)
	cmd.Dir = dir
	cmd.Stderr = &stderr

	output, err := cmd.Output()
	if err != nil {
		return nil, fmt.Errorf("go %s: %w\n%s", strings.Join(args, " "), err, bytes.TrimSpace(stderr.Bytes()))
	}
	return output, nil
}
