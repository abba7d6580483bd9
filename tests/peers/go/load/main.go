// One measurement of client-go, for the benchmark `compare`:
//
//	load CLIENT PD OPERATION CALLERS SECONDS PREFIX LOADED INSERTED [RATE]
//
// It makes the same calls as benches/compare/load.rs, and prints the same figures. For `load probe`,
// see probe.go.
package main

import (
	"bytes"
	"context"
	"fmt"
	"math"
	"os"
	"slices"
	"strconv"
	"strings"
	"sync"
	"syscall"
	"time"

	"github.com/pingcap/log"
	"github.com/tikv/client-go/v2/config"
	"github.com/tikv/client-go/v2/txnkv"
	"go.uber.org/zap/zapcore"
)

const (
	keys      = 10_000
	batchKeys = 100
	scanRows  = 1000
	writes    = 10
)

var value = bytes.Repeat([]byte("v"), 64)

func main() {
	log.SetLevel(zapcore.FatalLevel)
	if os.Args[1] == "probe" {
		probe(strings.Split(os.Args[3], ","))
		return
	}
	tuning, name := os.Args[1], os.Args[3]
	if tuning == "go-basic" {
		config.UpdateGlobal(func(it *config.Config) { it.TiKVClient.BatchPolicy = config.BatchPolicyBasic })
	}
	client := must(txnkv.NewClient(os.Args[2:3]))
	callers := must(strconv.Atoi(os.Args[4]))
	duration := must(time.ParseDuration(os.Args[5] + "s"))
	prefix := os.Args[6]
	loaded, inserted := must(strconv.ParseUint(os.Args[7], 10, 64)), must(strconv.ParseUint(os.Args[8], 10, 64))
	workload, isYCSB := strings.CutPrefix(name, "ycsb-")
	generator := newGenerator(workload, loaded, inserted, valueBytes)
	isCausal := tuning == "go-causal"
	operate := table{client, generator, prefix, isCausal || tuning == "go-tuned", isCausal}.operate
	if row, isBusy := strings.CutPrefix(name, "busy-"); isBusy {
		clients := []*txnkv.Client{client}
		for len(clients) < counterClients {
			clients = append(clients, must(txnkv.NewClient(os.Args[2:3])))
		}
		operate = counters{clients, callers, tuning, row, prefix}.operate
	} else if !isYCSB {
		operate = operation(client, name)
	}
	// A short warm-up could miss some of the regions.
	var firstPuts []int
	if name == "put-spread" {
		firstPuts = oneForEachRegion()
	}
	for _, n := range firstPuts {
		operate(n)
	}
	run := func(duration time.Duration) []time.Duration {
		if len(os.Args) > 9 {
			return repeatAtRate(operate, callers, duration, must(strconv.ParseFloat(os.Args[9], 64)))
		}
		return repeat(operate, callers, duration)
	}
	// Opens connections and loads regions.
	warmUp := run(duration / 5)
	began, before := time.Now(), cpuTime()
	times := run(duration)
	elapsed, cpu := time.Since(began), cpuTime()-before
	slices.Sort(times)
	count := float64(len(times))
	p50, p99 := times[len(times)/2], times[len(times)*99/100]
	fmt.Println(count/elapsed.Seconds(), p50.Seconds()*1e6, p99.Seconds()*1e6, cpu.Seconds()*1e6/count,
		generator.records()-loaded, len(firstPuts)+len(warmUp)+len(times))
}

// operation returns a function that runs operation number n, and checks its result.
func operation(client *txnkv.Client, name string) func(n int) {
	ctx := context.Background()
	version := must(client.GetTimestamp(ctx))
	switch name {
	case "get", "latest-get":
		if name == "latest-get" {
			version = math.MaxUint64
		}
		return func(n int) { must(client.GetSnapshot(version).Get(ctx, key(n))) }
	case "batch-get":
		return func(n int) {
			batch := make([][]byte, batchKeys)
			for i := range batch {
				batch[i] = key(n + i*397)
			}
			if len(must(client.GetSnapshot(version).BatchGet(ctx, batch))) != batchKeys {
				panic("keys are missing")
			}
		}
	case "scan", "scan-page":
		return func(n int) {
			snapshot := client.GetSnapshot(version)
			if name == "scan-page" {
				snapshot.SetScanBatchSize(scanRows)
			}
			rows := must(snapshot.Iter(key(n%(keys-scanRows)), nil))
			defer rows.Close()
			for range scanRows - 1 {
				check(rows.Next())
			}
			if !rows.Valid() {
				panic("rows are missing")
			}
		}
	case "two-phase", "one-phase", "batch-put":
		return func(n int) {
			txn := must(client.Begin())
			txn.SetEnable1PC(name != "two-phase")
			txn.SetCausalConsistency(name == "batch-put")
			prefix := fmt.Appendf(nil, "write/%08d/", n)
			for i := range byte(writes) {
				check(txn.Set(slices.Concat(prefix, []byte{'0' + i}), value))
			}
			check(txn.Commit(ctx))
		}
	case "put":
		return puts(client, putKey)
	case "put-spread":
		return puts(client, spreadKey)
	case "round-trips":
		return func(n int) {
			for range 2 {
				must(client.GetSnapshot(must(client.GetTimestamp(ctx))).Get(ctx, key(n)))
			}
		}
	case "timestamp":
		return func(int) { must(client.GetTimestamp(ctx)) }
	}
	panic("no such operation: " + name)
}

// repeat returns the latency of each operation.
func repeat(operate func(n int), callers int, duration time.Duration) []time.Duration {
	end := time.Now().Add(duration)
	all := make([][]time.Duration, callers)
	var running sync.WaitGroup
	for caller := range callers {
		running.Go(func() {
			var times []time.Duration
			for at := time.Now(); at.Before(end); {
				operate(caller + callers*len(times))
				now := time.Now()
				times, at = append(times, now.Sub(at)), now
			}
			all[caller] = times
		})
	}
	running.Wait()
	return slices.Concat(all...)
}

func key(n int) []byte {
	return fmt.Appendf(nil, "load/%08d", n%keys)
}

// draw returns a random index below count for operation number n.
func draw(n, count int) int {
	mixed := uint64(n) * 0x9e3779b97f4a7c15
	return int((mixed^mixed>>32)*0x9e3779b97f4a7c15>>32) % count
}

func cpuTime() time.Duration {
	var usage syscall.Rusage
	check(syscall.Getrusage(syscall.RUSAGE_SELF, &usage))
	return time.Duration(usage.Utime.Nano() + usage.Stime.Nano())
}

func must[T any](result T, err error) T {
	check(err)
	return result
}

func check(err error) {
	if err != nil {
		panic(err)
	}
}
