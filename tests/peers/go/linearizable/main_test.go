package main

import (
	"strings"
	"testing"

	"github.com/anishathalye/porcupine"
)

// A test of tests/examples/chaos gives the same two histories to the simulator's checker.
func TestAForgedHistoryIsRejected(t *testing.T) {
	for file, expected := range map[string]porcupine.CheckResult{"valid": porcupine.Ok, "forged": porcupine.Illegal} {
		if found, err := checkFile("testdata/" + file + ".jsonl"); found != expected || err != nil {
			t.Errorf("%s: %q, %v", file, found, err)
		}
	}
}

func TestTheModel(t *testing.T) {
	const write = `{"op":"write","to":"1","called":1,"returned":2}`
	for lines, expected := range map[string]porcupine.CheckResult{
		write + `{"op":"read","called":3,"returned":4}`:                      porcupine.Illegal,
		write + `{"op":"read","called":2,"returned":4}`:                      porcupine.Ok,
		write + `{"op":"read","key":"other","called":3,"returned":4}`:        porcupine.Ok,
		write + `{"op":"differ","from":"1","called":3,"returned":4}`:         porcupine.Illegal,
		write + `{"op":"swap","from":"0","to":"2","called":3,"returned":4}`:  porcupine.Illegal,
		write + `{"op":"swap","from":"0","to":"2","called":3}`:               porcupine.Ok,
		write + `{"op":"swap","from":"1","called":3,"returned":4}` + updated: porcupine.Illegal,
		// These are errors.
		"":                     "",
		write + `{"op":"get"}`: "",
		write + `{"op":`:       "",
	} {
		if found, err := check(strings.NewReader(lines)); found != expected || (err != nil) != (expected == "") {
			t.Errorf("%s: %q, %v", lines, found, err)
		}
	}
}

const updated = `{"op":"swap","from":"1","to":"2","called":3,"returned":4}`
