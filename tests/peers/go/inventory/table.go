package main

import (
	"maps"
	"slices"
	"strings"
)

// A table is a file of tab-separated rows, sorted by their first columns. Lines that start with
// "#" are its header.
type table struct {
	file       string
	keyColumns int
	// The key columns of the rows that it must have.
	keys []string
	// The other columns of a new row, if the table has any.
	pending string
}

// regenerate returns the table with exactly one row for each key, and a line for each row that it
// added or removed.
func (t table) regenerate(old string) (string, []string) {
	var lines, changes []string
	rows := map[string]string{}
	for line := range strings.Lines(old) {
		line = strings.TrimRight(line, "\r\n")
		if strings.HasPrefix(line, "#") {
			lines = append(lines, line)
		} else if line != "" {
			columns := strings.Split(line, "\t")
			rows[strings.Join(columns[:min(t.keyColumns, len(columns))], "\t")] = line
		}
	}
	// A name may have another signature for each build tag.
	for _, key := range slices.Compact(slices.Sorted(slices.Values(t.keys))) {
		row, known := rows[key]
		if !known {
			row = key
			if t.pending != "" {
				row += "\t" + t.pending
			}
			changes = append(changes, "new\t"+key)
		}
		lines = append(lines, row)
		delete(rows, key)
	}
	for _, key := range slices.Sorted(maps.Keys(rows)) {
		changes = append(changes, "removed\t"+key)
	}
	return strings.Join(lines, "\n") + "\n", changes
}
