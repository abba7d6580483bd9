// Checks with Porcupine that the calls on each key of a history are linearizable:
//
//	linearizable FILE
//
// It prints Ok, Illegal, or Unknown after five minutes. Each line of the file is one call, as a JSON
// object. Keys have no value at first, which is written as null.
//
//	key       the key
//	op        read: it found `from`; differ: it found anything but `from`;
//	          write: it wrote `to`; swap: it replaced `from` by `to`
//	called    the time of the call, in any unit
//	returned  the time of the response; null if the call may take effect later, or never
package main

import (
	"encoding/json"
	"fmt"
	"io"
	"maps"
	"math"
	"os"
	"slices"
	"time"

	"github.com/anishathalye/porcupine"
)

const timeout = 5 * time.Minute

type call struct {
	Key      string
	Op       string
	From, To *string
	Called   int64
	Returned *int64
}

// value is the state of one key.
type value struct {
	exists bool
	text   string
}

func valueOf(text *string) value {
	if text == nil {
		return value{}
	}
	return value{true, *text}
}

var register = porcupine.Model{
	Partition: func(history []porcupine.Operation) [][]porcupine.Operation {
		byKey := map[string][]porcupine.Operation{}
		for _, operation := range history {
			key := operation.Input.(call).Key
			byKey[key] = append(byKey[key], operation)
		}
		return slices.Collect(maps.Values(byKey))
	},
	Init: func() any { return value{} },
	Step: func(state, input, _ any) (bool, any) {
		it := input.(call)
		matches := state == valueOf(it.From)
		switch {
		case it.Op == "read":
			return matches, state
		case it.Op == "differ":
			return !matches, state
		case it.Op == "write" || matches:
			return true, valueOf(it.To)
		}
		// A swap without a response may have had no effect.
		return it.Returned == nil, state
	},
}

func check(lines io.Reader) (porcupine.CheckResult, error) {
	var history []porcupine.Operation
	decoder := json.NewDecoder(lines)
	decoder.DisallowUnknownFields()
	for {
		var it call
		if err := decoder.Decode(&it); err == io.EOF {
			break
		} else if err != nil {
			return "", fmt.Errorf("call %d: %w", len(history)+1, err)
		}
		returned := int64(math.MaxInt64)
		if it.Returned != nil {
			returned = *it.Returned
		}
		if !slices.Contains([]string{"read", "differ", "write", "swap"}, it.Op) || returned < it.Called {
			return "", fmt.Errorf("call %d has an unknown op, or returns before it is called", len(history)+1)
		}
		history = append(history, porcupine.Operation{Input: it, Call: it.Called, Return: returned})
	}
	if len(history) == 0 {
		return "", fmt.Errorf("the history has no calls")
	}
	return porcupine.CheckOperationsTimeout(register, history, timeout), nil
}

func checkFile(path string) (porcupine.CheckResult, error) {
	file, err := os.Open(path)
	if err != nil {
		return "", err
	}
	defer file.Close()
	return check(file)
}

func main() {
	if len(os.Args) != 2 {
		fmt.Fprintln(os.Stderr, "usage: linearizable FILE")
		os.Exit(2)
	}
	result, err := checkFile(os.Args[1])
	if err != nil {
		fmt.Fprintln(os.Stderr, err)
		os.Exit(2)
	}
	fmt.Println(result)
	if result != porcupine.Ok {
		os.Exit(1)
	}
}
