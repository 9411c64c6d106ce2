// Typecheck reports the compile errors that packages have on another operating system:
//
//	go run ./internal/checks/typecheck GOOS [-test] [-tags=TAGS] PACKAGE...
//
// The arguments after GOOS are those of go list. Typecheck runs only the compiler's type checks, and
// skips the function bodies of dependencies. It takes seconds, but a cross-compilation with a cold
// build cache takes minutes.
package main

import (
	"bytes"
	"encoding/json"
	"errors"
	"fmt"
	"go/ast"
	"go/parser"
	"go/token"
	"go/types"
	"log"
	"os"
	"os/exec"
	"path/filepath"
	"strings"
)

func main() {
	log.SetFlags(0)
	if len(os.Args) < 3 {
		log.Fatal("usage: typecheck GOOS [FLAG...] PACKAGE...")
	}
	if err := check(os.Args[1], os.Args[2:]); err != nil {
		log.Fatalf("typecheck: GOOS=%s:\n%v", os.Args[1], err)
	}
}

// A listedPackage is an element of the output of go list.
type listedPackage struct {
	ImportPath string // in a test build, followed by the name of the test in brackets
	Dir        string
	GoFiles    []string
	ImportMap  map[string]string
	Module     struct{ Main bool }
}

// check returns all errors of the packages that go list selects with args.
func check(goos string, args []string) error {
	cmd := exec.Command("go", append([]string{"list", "-deps", "-json=ImportPath,Dir,GoFiles,ImportMap,Module"}, args...)...)
	cmd.Env = append(os.Environ(), "GOOS="+goos, "GOARCH=amd64", "CGO_ENABLED=0")
	cmd.Stderr = os.Stderr
	listing, err := cmd.Output()
	if err != nil {
		return fmt.Errorf("go list: %w", err)
	}
	c := checker{files: token.NewFileSet(), checked: map[string]*types.Package{"unsafe": types.Unsafe}}
	for packages := json.NewDecoder(bytes.NewReader(listing)); packages.More(); {
		var p listedPackage
		if err := packages.Decode(&p); err != nil {
			return fmt.Errorf("go list: %w", err)
		}
		isTestMain := strings.HasSuffix(p.ImportPath, ".test")
		if p.ImportPath != "unsafe" && !isTestMain {
			c.add(p)
		}
	}
	return errors.Join(c.problems...)
}

type checker struct {
	files    *token.FileSet
	checked  map[string]*types.Package // by ImportPath
	problems []error
}

// add checks p. go list prints the dependencies of p first, so they are already checked.
func (c *checker) add(p listedPackage) {
	var files []*ast.File
	for _, name := range p.GoFiles {
		file, err := parser.ParseFile(c.files, filepath.Join(p.Dir, name), nil, parser.SkipObjectResolution)
		if err != nil {
			c.problems = append(c.problems, err)
			continue
		}
		files = append(files, file)
	}
	config := types.Config{
		IgnoreFuncBodies: !p.Module.Main,
		Importer:         importer{c.checked, p.ImportMap},
		Error: func(err error) {
			if p.Module.Main {
				c.problems = append(c.problems, err)
			}
		},
	}
	path, _, _ := strings.Cut(p.ImportPath, " ")
	c.checked[p.ImportPath], _ = config.Check(path, c.files, files, nil) // Error has received all errors.
}

type importer struct {
	checked map[string]*types.Package
	renamed map[string]string // the ImportMap of the importing package
}

func (i importer) Import(path string) (*types.Package, error) {
	if actual, ok := i.renamed[path]; ok {
		path = actual
	}
	if p := i.checked[path]; p != nil {
		return p, nil
	}
	return nil, fmt.Errorf("go list has not listed %s", path)
}
