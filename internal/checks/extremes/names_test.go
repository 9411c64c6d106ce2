package extremes_test

import (
	"go/ast"
	"go/parser"
	"go/token"
	"io/fs"
	"path/filepath"
	"slices"
	"strings"
	"testing"

	"github.com/stretchr/testify/assert"
	"github.com/stretchr/testify/require"
)

// notOptions lists the public numbers that need no row. The name of a struct stands for all its fields.
var notOptions = []string{
	// The library returns these to the application.
	"lock.Abandoned", "lock.Acquired", "lock.BackendRecovered", "lock.BusyError", "lock.Denied", "lock.FallbackEnded",
	"lock.HeldKey", "lock.Joined", "lock.KeptBack", "lock.Lost", "lock.Overran", "lock.Released", "lock.Replayed",
	"lock.Reserved", "lock.Settled", "lock.SlotWaited", "lock.UnavailableError",
	"middleware.Denial", "quota.Balance", "quota.Call", "quota.ExceededError", "records.Record", "agent.Chat",

	// The guard and its features pass these to each other, and take their values from options.
	"middleware.Call", "middleware.Plan", "middleware.Stream", "records.TxWrite",

	// These are fences and HTTP statuses.
	"pglock.Store.Drop(fence)", "pglock.Store.Write(fence)", "records.Claim.Fence", "replay.Recorder.Claim(fence)",
	"replay.Response.Status", "replay.SaveJSON(status)",

	// The conformance suite waits for this time.
	"locktest.Fixture.MinTTL",
}

func TestEveryPublicNumberHasARow(t *testing.T) {
	var tested []string
	for _, row := range largestValues {
		tested = append(tested, strings.Fields(row.names)...)
	}
	found := publicNumbers(t, "../../..")

	for _, name := range found {
		exempt := slices.ContainsFunc(notOptions, func(entry string) bool { return covers(entry, name) })
		assert.True(t, exempt || slices.Contains(tested, name), "%s needs a row in largestValues", name)
	}

	for _, entry := range slices.Concat(tested, notOptions) {
		exists := slices.ContainsFunc(found, func(name string) bool { return covers(entry, name) })
		assert.True(t, exists, "%s is not a public number", entry)
	}
}

// covers reports whether entry is name, or the struct of that field.
func covers(entry, name string) bool { return name == entry || strings.HasPrefix(name, entry+".") }

// publicNumbers returns the exported fields and the parameters of exported functions whose types contain a
// number. The names have the forms "slots.Config.Wait", "once.New(keep)" and "quota.Budget.Adjust(delta)".
func publicNumbers(t *testing.T, root string) (names []string) {
	files := parsePublicFiles(t, root)
	numbers := numberTypesOf(files)

	for _, file := range files {
		prefix := file.Name.Name + "."
		ast.Inspect(file, func(node ast.Node) bool {
			switch node := node.(type) {
			case *ast.FuncDecl:
				for _, parameter := range numbers.parametersOf(node) {
					names = append(names, prefix+parameter)
				}
				return false
			case *ast.TypeSpec:
				for _, field := range numbers.fieldsOf(node) {
					names = append(names, prefix+field)
				}
				return false
			}
			return true
		})
	}
	return names
}

// parsePublicFiles parses the packages that an application can import. The examples are programs to copy.
func parsePublicFiles(t *testing.T, root string) (files []*ast.File) {
	skipped := []string{"internal", "examples", "cmd", "testdata", "node_modules", ".git"}
	err := filepath.WalkDir(root, func(path string, entry fs.DirEntry, err error) error {
		switch {
		case err != nil:
			return err
		case entry.IsDir() && slices.Contains(skipped, entry.Name()):
			return filepath.SkipDir
		case !strings.HasSuffix(path, ".go"), strings.HasSuffix(path, "_test.go"):
			return nil
		}

		file, err := parser.ParseFile(token.NewFileSet(), path, nil, parser.SkipObjectResolution)
		files = append(files, file)
		return err
	})
	require.NoError(t, err)
	return files
}

// numberTypes holds the names of numeric types, without their packages.
type numberTypes []string

// numberTypesOf returns Go's numeric types, and those that files derive from them, such as quota.Micros.
func numberTypesOf(files []*ast.File) numberTypes {
	numbers := numberTypes(strings.Fields("Duration int int8 int16 int32 int64 uint uint16 uint32 uint64 float32 float64"))
	for _, file := range files {
		ast.Inspect(file, func(node ast.Node) bool {
			spec, ok := node.(*ast.TypeSpec)
			if ok && spec.Name.IsExported() && numbers.defines(spec.Type) {
				numbers = append(numbers, spec.Name.Name)
			}
			return true
		})
	}
	return numbers
}

// defines reports whether a type with this definition is a number, or a constraint that allows one.
func (n numberTypes) defines(definition ast.Expr) bool {
	switch definition := definition.(type) {
	case *ast.StructType: // fieldsOf lists its numbers.
		return false
	case *ast.InterfaceType:
		return slices.ContainsFunc(definition.Methods.List, func(element *ast.Field) bool {
			isMethod := len(element.Names) > 0
			return !isMethod && n.occurIn(element.Type)
		})
	default:
		return n.occurIn(definition)
	}
}

func (n numberTypes) occurIn(typ ast.Expr) bool {
	for node := range ast.Preorder(typ) {
		if ident, ok := node.(*ast.Ident); ok && slices.Contains(n, ident.Name) {
			return true
		}
	}
	return false
}

// among returns the names in list whose types contain a number. list can be nil.
func (n numberTypes) among(list *ast.FieldList) (names []string) {
	if list == nil {
		return nil
	}

	for _, field := range list.List {
		if !n.occurIn(field.Type) {
			continue
		}
		for _, name := range field.Names {
			names = append(names, name.Name)
		}
	}
	return names
}

func (n numberTypes) parametersOf(f *ast.FuncDecl) (names []string) {
	receiver := receiverOf(f)
	if !f.Name.IsExported() || (receiver != "" && !ast.IsExported(receiver)) {
		return nil
	}

	function := strings.TrimPrefix(receiver+"."+f.Name.Name, ".")
	withTypeParameters := slices.Concat(n, n.among(f.Type.TypeParams))
	for _, parameter := range withTypeParameters.among(f.Type.Params) {
		names = append(names, function+"("+parameter+")")
	}
	return names
}

// receiverOf returns the name of a method's type, or "" for a function.
func receiverOf(f *ast.FuncDecl) string {
	if f.Recv == nil {
		return ""
	}

	for node := range ast.Preorder(f.Recv.List[0].Type) {
		if ident, ok := node.(*ast.Ident); ok {
			return ident.Name
		}
	}
	return ""
}

func (n numberTypes) fieldsOf(spec *ast.TypeSpec) (names []string) {
	structure, ok := spec.Type.(*ast.StructType)
	if !ok || !spec.Name.IsExported() {
		return nil
	}

	for _, field := range n.among(structure.Fields) {
		if ast.IsExported(field) {
			names = append(names, spec.Name.Name+"."+field)
		}
	}
	return names
}
