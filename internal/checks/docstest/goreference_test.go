package docstest_test

import (
	"go/ast"
	"go/build"
	"go/doc"
	"go/doc/comment"
	"go/parser"
	"go/token"
	"path/filepath"
	"slices"
	"strings"
	"testing"

	"github.com/stretchr/testify/assert"
	"github.com/stretchr/testify/require"
)

// This file computes the anchors of a package's page on pkg.go.dev. Its rules are those of
// internal/godoc/dochtml in golang.org/x/pkgsite 0.6.0.

func TestReferenceAnchorsFollowPkgsite(t *testing.T) {
	found := referenceAnchors(t, "testdata/anchors")

	assert.ElementsMatch(t, slices.Concat(referenceSections, []string{
		"Limit", "ErrFull", "Closed", "Run",
		"Pool", "NewPool", "Pool.Size", "Pool.Take", "State", "Taker", "Taker.Take",
		"hdr-Hand_off__in_short", "hdr-Costs-Run", "hdr-Order-Pool_Take",
		"example-package", "example-package-TwoPools", "example-NewPool", "example-Pool.Take-Twice",
	}), found)
}

func TestReferenceHasNoPageForADirectoryWithoutGoFiles(t *testing.T) {
	assert.Nil(t, referenceAnchors(t, "testdata"))
}

var referenceSections = []string{
	"pkg-overview", "pkg-index", "pkg-examples", "pkg-constants", "pkg-variables", "pkg-functions", "pkg-types",
	"section-readme", "section-documentation", "section-sourcefiles", "section-directories",
}

// referenceAnchors returns the anchors of the package in dir, or nil if dir has no package.
func referenceAnchors(t *testing.T, dir string) []string {
	t.Helper()
	pkg := parseDocumentation(t, dir)
	if pkg == nil {
		return nil
	}

	page := referencePage{anchors: slices.Clone(referenceSections)}
	page.addHeadings(pkg.Doc, "")
	page.addExamples("package", pkg.Examples)
	page.addValues(pkg.Consts, pkg.Vars)
	page.addFuncs("", pkg.Funcs)
	for _, typ := range pkg.Types {
		page.addType(typ)
	}
	return page.anchors
}

// parseDocumentation returns the exported declarations and the Examples in dir, or nil if it has no Go files.
func parseDocumentation(t *testing.T, dir string) *doc.Package {
	t.Helper()
	paths, err := filepath.Glob(filepath.Join(dir, "*.go"))
	require.NoError(t, err)

	fset := token.NewFileSet()
	var files []*ast.File
	for _, path := range paths {
		source := read(t, path)
		if strings.HasSuffix(path, "_test.go") && !strings.Contains(source, "\nfunc Example") {
			continue
		}
		withoutTags, err := build.Default.MatchFile(dir, filepath.Base(path))
		require.NoError(t, err)
		if !withoutTags {
			continue
		}

		file, err := parser.ParseFile(fset, path, source, parser.ParseComments)
		require.NoError(t, err)
		files = append(files, file)
	}
	if len(files) == 0 {
		return nil
	}

	pkg, err := doc.NewFromFiles(fset, files, dir)
	require.NoError(t, err)
	return pkg
}

// A referencePage collects the anchors of one package.
type referencePage struct{ anchors []string }

func (p *referencePage) addType(typ *doc.Type) {
	p.anchors = append(p.anchors, typ.Name)
	p.addHeadings(typ.Doc, "-"+typ.Name)
	p.addExamples(typ.Name, typ.Examples)
	p.addValues(typ.Consts, typ.Vars)
	p.addFuncs("", typ.Funcs)
	p.addFuncs(typ.Name+".", typ.Methods)

	switch definition := typ.Decl.Specs[0].(*ast.TypeSpec).Type.(type) {
	case *ast.StructType:
		p.addMembers(typ.Name, definition.Fields)
	case *ast.InterfaceType:
		p.addMembers(typ.Name, definition.Methods)
	}
}

func (p *referencePage) addMembers(typ string, members *ast.FieldList) {
	for _, member := range members.List {
		for _, name := range member.Names {
			p.anchors = append(p.anchors, typ+"."+name.Name)
		}
	}
}

func (p *referencePage) addValues(consts, vars []*doc.Value) {
	for _, group := range slices.Concat(consts, vars) {
		p.anchors = append(p.anchors, group.Names...)
	}
}

// addFuncs adds functions, or methods if prefix is the name of their type and a period.
func (p *referencePage) addFuncs(prefix string, funcs []*doc.Func) {
	for _, f := range funcs {
		name := prefix + f.Name
		p.anchors = append(p.anchors, name)
		p.addHeadings(f.Doc, "-"+strings.ReplaceAll(name, ".", "_"))
		p.addExamples(name, f.Examples)
	}
}

func (p *referencePage) addExamples(parent string, examples []*doc.Example) {
	for _, example := range examples {
		anchor := "example-" + parent
		if suffix := example.Suffix; suffix != "" {
			anchor += "-" + strings.ToUpper(suffix[:1]) + suffix[1:]
		}
		p.anchors = append(p.anchors, anchor)
	}
}

// addHeadings adds the headings of a doc comment. Outside the package comment, they have a suffix that names the declaration.
func (p *referencePage) addHeadings(text, suffix string) {
	for _, block := range new(comment.Parser).Parse(text).Content {
		if h, ok := block.(*comment.Heading); ok {
			p.anchors = append(p.anchors, h.DefaultID()+suffix)
		}
	}
}
