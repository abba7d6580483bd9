package main

import (
	"fmt"
	"testing"
)

// io-tokio/cli/src/bench/tests.rs has the same digests, and tests the frequencies.
func TestTheSequenceIsThatOfTheRustProgram(t *testing.T) {
	for i, expected := range []uint32{1371701362, 1512227278, 1221886321, 1023050859, 1041756307, 1821146485} {
		workload := "abcdef"[i : i+1]
		generator, digest := newGenerator(workload, 10_000, 0, 4), uint32(0)
		for n := range uint64(200) {
			drawn, record, rows := generator.operation(n)
			if drawn == insert {
				generator.acknowledge(record)
			}
			for _, b := range fmt.Appendf(nil, "%d %s %d %s", drawn, recordKey("", record), rows, generator.value(n)) {
				digest = digest*31 + uint32(b)
			}
		}
		if digest != expected {
			t.Errorf("workload %s has the digest %d, not %d", workload, digest, expected)
		}
	}
}
