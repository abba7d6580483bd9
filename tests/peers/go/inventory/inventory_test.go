package main

import (
	"io"
	"os"
	"strings"
	"testing"
	"testing/fstest"
)

func folder(t *testing.T, files map[string]string) string {
	tree := fstest.MapFS{}
	for name, text := range files {
		tree[name] = &fstest.MapFile{Data: []byte(text)}
	}
	dir := t.TempDir()
	if err := os.CopyFS(dir, tree); err != nil {
		t.Fatal(err)
	}
	return dir
}

func TestNewAndRemovedNamesAreReportedAndWritten(t *testing.T) {
	checkout := folder(t, map[string]string{
		"go.mod": "module " + modulePath,
		"kv/kv.go": `package kv
			import l "` + modulePath + `/internal/locate"
			type Options struct{ Limit, hidden int }
			type Store = l.Store
			type private struct{}
			func (private) Close() {}
			func Open(from, to string) (err error) { const Local = 1 }`,
		"internal/locate/store.go": `package locate
			type Store interface{ Address() string }
			func Internal() {}`,
		"metrics/metrics.go": "package metrics\nvar Requests int",
		"kv/kv_test.go": `package kv
			func TestMain() {}
			func Helper() {}
			func (s *suite) TestOpen() {}`,
	})
	data := folder(t, map[string]string{
		"client-go-api-map.tsv": "# header\nkv\tfunc\tGone\tn/a\twhy\t\nkv\tfunc\tOpen\tconnect\t\t\n",
		"client-go-metrics.tsv": "metrics\tvalue\tRequests\trequests\t\t\n",
		"client-go-tests.tsv":   "",
		"client-go-signatures.tsv": "kv\tfield\tOptions.Limit\tint\nkv\tfunc\tOpen\tfunc(string) (error)\n" +
			"kv\tmethod\tStore.Address\tfunc() (string)\n",
	})
	want := `new kv field Options.Limit
new kv method Store.Address
new kv type Options
new kv type Store
removed kv func Gone
client-go-api-map.tsv: 5 in client-go, 5 differences
client-go-metrics.tsv: 1 in client-go, 0 differences
new kv func Open func(string, string) (error)
removed kv func Open func(string) (error)
client-go-signatures.tsv: 3 in client-go, 2 differences
new kv/kv_test.go suite/TestOpen
client-go-tests.tsv: 1 in client-go, 1 differences
`
	// The first run changes nothing, so the second reports the same.
	for _, write := range []bool{false, true} {
		var out strings.Builder
		count, err := run(checkout, data, write, &out)
		if got := strings.ReplaceAll(out.String(), "\t", " "); err != nil || count != 8 || got != want {
			t.Fatalf("%d differences, %v:\n%s", count, err, got)
		}
	}
	if count, err := run(checkout, data, false, io.Discard); err != nil || count != 0 {
		t.Fatalf("after writing: %d differences, %v", count, err)
	}
	text, _ := os.ReadFile(data + "/client-go-api-map.tsv")
	start := "# header\nkv\tfield\tOptions.Limit\tpending\t\t\nkv\tfunc\tOpen\tconnect\t\t\n"
	if !strings.HasPrefix(string(text), start) {
		t.Fatalf("the table is\n%s", text)
	}
}

func TestAnotherFolderIsRefused(t *testing.T) {
	_, err := run(t.TempDir(), t.TempDir(), true, io.Discard)
	if err == nil || !strings.Contains(err.Error(), "no checkout of client-go") {
		t.Fatal(err)
	}
}
