// Inventory compares the exported names, their signatures and the tests in a checkout of client-go
// with the tables in tests/tests/data, and prints each difference. It exits with 1 if there is one.
//
//	go run ./inventory [-write] CHECKOUT
//
// With -write it also regenerates the tables: rows keep their other columns, new rows are
// "pending", and the rows of what client-go has removed are deleted.
//
// It needs a checkout, because the module that Go downloads lacks integration_tests.
package main

import (
	"flag"
	"fmt"
	"io"
	"os"
	"path/filepath"
)

func main() {
	write := flag.Bool("write", false, "regenerate the tables")
	data := flag.String("tables", "../../tests/data", "the folder of the tables")
	flag.Parse()
	if flag.NArg() != 1 {
		fmt.Fprintln(os.Stderr, "usage: inventory [-write] [-tables FOLDER] CHECKOUT")
		os.Exit(2)
	}
	differences, err := run(flag.Arg(0), *data, *write, os.Stdout)
	if err != nil {
		fmt.Fprintln(os.Stderr, "inventory:", err)
		os.Exit(2)
	}
	if differences > 0 && !*write {
		os.Exit(1)
	}
}

// run reports the differences between the checkout and the tables, and returns their number.
func run(checkout, data string, write bool, out io.Writer) (int, error) {
	module, err := parseModule(checkout)
	if err != nil {
		return 0, err
	}
	var names, metrics, signatures []string
	for _, symbol := range module.symbols() {
		if symbol.folder == "metrics" {
			metrics = append(metrics, symbol.key())
		} else {
			names = append(names, symbol.key())
		}
		if symbol.signature != "" {
			signatures = append(signatures, symbol.key()+"\t"+symbol.signature)
		}
	}
	differences := 0
	for _, t := range []table{
		{file: "client-go-api-map.tsv", keyColumns: 3, keys: names, pending: "pending\t\t"},
		{file: "client-go-metrics.tsv", keyColumns: 3, keys: metrics, pending: "pending\t\t"},
		{file: "client-go-signatures.tsv", keyColumns: 4, keys: signatures},
		{file: "client-go-tests.tsv", keyColumns: 2, keys: module.tests(), pending: "pending"},
	} {
		path := filepath.Join(data, t.file)
		old, err := os.ReadFile(path)
		if err != nil {
			return 0, err
		}
		text, changes := t.regenerate(string(old))
		for _, change := range changes {
			fmt.Fprintln(out, change)
		}
		fmt.Fprintf(out, "%s: %d in client-go, %d differences\n", t.file, len(t.keys), len(changes))
		differences += len(changes)
		if write {
			if err := os.WriteFile(path, []byte(text), 0o644); err != nil {
				return 0, err
			}
		}
	}
	return differences, nil
}
