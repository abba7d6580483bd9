package main

import (
	"fmt"
	"go/ast"
	"go/parser"
	"go/token"
	"go/types"
	"io/fs"
	"maps"
	"os"
	"path"
	"slices"
	"strings"
)

const modulePath = "github.com/tikv/client-go/v2"

// A module holds the parsed files of client-go by their paths, for all build tags.
type module map[string]*ast.File

// A symbol is an exported name. The kinds are func, type, value, method and field. Types and
// values have no signature.
type symbol struct{ folder, kind, name, signature string }

func (s symbol) key() string { return s.folder + "\t" + s.kind + "\t" + s.name }

func parseModule(checkout string) (module, error) {
	root := os.DirFS(checkout)
	manifest, err := fs.ReadFile(root, "go.mod")
	if err != nil || !strings.Contains(string(manifest), "module "+modulePath) {
		return nil, fmt.Errorf("%s is no checkout of client-go: it has no go.mod of %s", checkout, modulePath)
	}
	files := module{}
	positions := token.NewFileSet()
	err = fs.WalkDir(root, ".", func(name string, _ fs.DirEntry, err error) error {
		if err != nil || !strings.HasSuffix(name, ".go") {
			return err
		}
		source, err := fs.ReadFile(root, name)
		if err == nil {
			files[name], err = parser.ParseFile(positions, name, source, parser.SkipObjectResolution)
		}
		return err
	})
	return files, err
}

// tests returns "file<TAB>name" for each test and benchmark. That of a suite is "suite/name".
func (m module) tests() []string {
	var tests []string
	for name, file := range m {
		for _, declaration := range file.Decls {
			function, ok := declaration.(*ast.FuncDecl)
			if !ok || !strings.HasSuffix(name, "_test.go") || !isTest(function.Name.Name) {
				continue
			}
			test := function.Name.Name
			if function.Recv != nil {
				test = typeName(function.Recv.List[0].Type) + "/" + test
			}
			tests = append(tests, name+"\t"+test)
		}
	}
	return tests
}

func isTest(name string) bool {
	return name != "TestMain" && (strings.HasPrefix(name, "Test") || strings.HasPrefix(name, "Benchmark"))
}

// symbols returns the names that a program can import, with the methods and fields of each type.
// An alias of an internal type has the members of that type.
func (m module) symbols() []symbol {
	declared, aliases := m.declarations()
	found := map[symbol]bool{}
	for _, s := range declared {
		owner, _, _ := strings.Cut(s.name, ".")
		if isPublic(s.folder) && ast.IsExported(owner) {
			found[s] = true
		}
	}
	for alias, target := range aliases {
		if !found[alias] {
			continue
		}
		// The bound ends a circle of aliases, which does not compile.
		for range aliases {
			if next, ok := aliases[target]; ok && !found[target] {
				target = next
			}
		}
		for _, s := range declared {
			member, ok := strings.CutPrefix(s.name, target.name+".")
			if ok && s.folder == target.folder && !found[target] {
				found[symbol{alias.folder, s.kind, alias.name + "." + member, s.signature}] = true
			}
		}
	}
	return slices.Collect(maps.Keys(found))
}

func isPublic(folder string) bool {
	isHidden := func(part string) bool {
		return part == "internal" || part == "examples" || part == "integration_tests"
	}
	return !slices.ContainsFunc(strings.Split(folder, "/"), isHidden)
}

// declarations returns the exported names of all packages, and the target of each type alias.
func (m module) declarations() ([]symbol, map[symbol]symbol) {
	var declared []symbol
	aliases := map[symbol]symbol{}
	for name, file := range m {
		if strings.HasSuffix(name, "_test.go") {
			continue
		}
		folder := path.Dir(name)
		add := func(kind, owner, signature string, names ...*ast.Ident) {
			for _, name := range names {
				if name.IsExported() {
					declared = append(declared, symbol{folder, kind, owner + name.Name, signature})
				}
			}
		}
		ast.Inspect(file, func(node ast.Node) bool {
			switch node := node.(type) {
			case *ast.File, *ast.GenDecl:
				return true
			case *ast.FuncDecl:
				if node.Recv == nil {
					add("func", "", signatureOf(node.Type), node.Name)
				} else {
					add("method", typeName(node.Recv.List[0].Type)+".", signatureOf(node.Type), node.Name)
				}
			case *ast.ValueSpec:
				add("value", "", "", node.Names...)
			case *ast.TypeSpec:
				add("type", "", "", node.Name)
				kind, members := membersOf(node.Type)
				for _, member := range members {
					add(kind, node.Name.Name+".", signatureOf(member.Type), member.Names...)
				}
				if node.Assign.IsValid() {
					aliases[symbol{folder, "type", node.Name.Name, ""}] = resolve(file, folder, node.Type)
				}
			}
			return false
		})
	}
	return declared, aliases
}

// signatureOf returns a type in one line, without the names of parameters and results.
func signatureOf(expression ast.Expr) string {
	function, ok := expression.(*ast.FuncType)
	if !ok {
		return types.ExprString(expression)
	}
	signature := "func(" + typesOf(function.Params) + ")"
	if function.Results != nil {
		signature += " (" + typesOf(function.Results) + ")"
	}
	return signature
}

func typesOf(list *ast.FieldList) string {
	var all []string
	for _, field := range list.List {
		for range max(1, len(field.Names)) {
			all = append(all, signatureOf(field.Type))
		}
	}
	return strings.Join(all, ", ")
}

func membersOf(definition ast.Expr) (string, []*ast.Field) {
	switch definition := definition.(type) {
	case *ast.StructType:
		return "field", definition.Fields.List
	case *ast.InterfaceType:
		return "method", definition.Methods.List
	}
	return "", nil
}

// resolve returns the type that an expression in a file names.
func resolve(file *ast.File, folder string, expression ast.Expr) symbol {
	selector, ok := expression.(*ast.SelectorExpr)
	if !ok {
		return symbol{folder, "type", typeName(expression), ""}
	}
	for _, imported := range file.Imports {
		importPath := strings.Trim(imported.Path.Value, `"`)
		name := path.Base(importPath)
		if imported.Name != nil {
			name = imported.Name.Name
		}
		if name == typeName(selector.X) {
			return symbol{strings.TrimPrefix(importPath, modulePath+"/"), "type", selector.Sel.Name, ""}
		}
	}
	return symbol{}
}

// typeName returns T for T, *T and T[P].
func typeName(expression ast.Expr) string {
	switch expression := expression.(type) {
	case *ast.Ident:
		return expression.Name
	case *ast.StarExpr:
		return typeName(expression.X)
	case *ast.IndexExpr:
		return typeName(expression.X)
	case *ast.IndexListExpr:
		return typeName(expression.X)
	}
	return ""
}
