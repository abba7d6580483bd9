// Prints client-go's columns of the table in docs/src/zones.md:
//
//	zones TIKV-MOCK
//
// The calls are those of tests/tests/zones.rs. Each row has a cluster of its own.
package main

import (
	"context"
	"fmt"
	"math"
	"os"
	"slices"
	"sync"
	"time"

	"github.com/pingcap/kvproto/pkg/metapb"
	"github.com/pingcap/log"
	tikverr "github.com/tikv/client-go/v2/error"
	"github.com/tikv/client-go/v2/kv"
	"github.com/tikv/client-go/v2/oracle"
	"github.com/tikv/client-go/v2/txnkv/txnsnapshot"
	"go.uber.org/zap/zapcore"
)

const (
	rare     = 3 * time.Second
	frequent = 50 * time.Millisecond
	// A call that takes this long counts as failed. Some of client-go's calls take no context.
	timeout = 5 * time.Second
	// The time for which the old transaction is open before its commit.
	openFor = 2 * time.Second
)

var (
	ctx   = context.Background()
	value = []byte("v")
)

type row struct {
	name string
	call func(z *zones, key []byte) error
	// The part of the call's time that does not count.
	untimed time.Duration
}

var rows = []row{
	{"raw `get`", func(z *zones, key []byte) error { return failure(z.raw.Get(ctx, key)) }, 0},
	{"raw `put`", func(z *zones, key []byte) error { return z.raw.Put(ctx, key, value) }, 0},
	{"`get`", func(z *zones, key []byte) error { return failure(z.GetSnapshot(math.MaxUint64).Get(ctx, key)) }, 0},
	{"`put`", write("causal"), 0},
	{"a transaction that reads and writes a key", write("read"), 0},
	{"the same with a lock", write("lock"), 0},
	{"the commit of a transaction that is 2 s old", write("wait"), distant + openFor},
	{"a new snapshot and `get`", func(z *zones, key []byte) error {
		now, err := z.CurrentTimestamp(oracle.GlobalTxnScope)
		if err != nil {
			return err
		}
		return failure(z.GetSnapshot(now).Get(ctx, key))
	}, 0},
	{"`get` in an old snapshot", func(z *zones, key []byte) error { return failure(z.GetSnapshot(z.old).Get(ctx, key)) }, 0},
	{"the same at a follower in the zone", func(z *zones, key []byte) error { return failure(z.near(z.old, false).Get(ctx, key)) }, 0},
	{"a stale `get`", func(z *zones, key []byte) error { return failure(z.stale().Get(ctx, key)) }, 0},
	{"a stale `batch_get`", func(z *zones, key []byte) error { return failure(z.stale().BatchGet(ctx, [][]byte{key, []byte("z")})) }, 0},
	{"a stale scan", func(z *zones, key []byte) error { return failure(z.stale().Iter(key, nil)) }, 0},
	{"a stale `get` at the safe timestamp", func(z *zones, key []byte) error {
		return failure(z.near(z.GetMinSafeTS(oracle.GlobalTxnScope), true).Get(ctx, key))
	}, 0},
	{"a low-resolution timestamp", func(z *zones, _ []byte) error {
		return failure(z.GetOracle().GetLowResolutionTimestamp(ctx, &oracle.Option{TxnScope: oracle.GlobalTxnScope}))
	}, 0},
}

func main() {
	log.SetLevel(zapcore.FatalLevel)
	lines := make([]string, len(rows))
	var running sync.WaitGroup
	for index, row := range rows {
		running.Go(func() {
			z := start(os.Args[1])
			defer z.stop()
			row.cell(z, 3, rare)
			seldom, often := row.cell(z, 8, rare), row.cell(z, 100, frequent)
			z.admin("stop_pd", `{"member": 0}`)
			lines[index] = fmt.Sprintf("| %s | %s | %s | %s |", row.name, seldom, often, row.cell(z, 10, 2*time.Second))
		})
	}
	running.Wait()
	for _, line := range lines {
		fmt.Println(line)
	}
}

// cell starts calls at a fixed interval, and returns the round trips of their 90th percentile.
func (r row) cell(z *zones, count int, interval time.Duration) string {
	ended := make(chan time.Duration, count)
	for number := range count {
		time.Sleep(interval)
		go func() {
			began := time.Now()
			if r.call(z, fmt.Appendf(nil, "%v/%d", interval, number)) == nil {
				ended <- time.Since(began) - r.untimed
			}
		}()
	}
	var times []time.Duration
	for range count {
		select {
		case took := <-ended:
			times = append(times, took)
		case <-time.After(timeout):
			return "fails"
		}
	}
	slices.Sort(times)
	return fmt.Sprint(math.Round(float64(times[(count-1)*9/10]) / float64(distant)))
}

// write returns a transaction that writes one key, after the named step.
func write(step string) func(z *zones, key []byte) error {
	return func(z *zones, key []byte) error {
		txn, err := z.Begin()
		if err != nil {
			return err
		}
		txn.SetEnable1PC(true)
		switch step {
		case "causal":
			txn.SetCausalConsistency(true)
		case "read":
			err = failure(txn.Get(ctx, key))
		case "lock":
			txn.SetPessimistic(true)
			lock := kv.NewLockCtx(txn.StartTS(), kv.LockAlwaysWait, time.Now())
			lock.InitReturnValues(1)
			err = txn.LockKeys(ctx, lock, key)
		case "wait":
			time.Sleep(openFor)
		}
		if err != nil {
			return err
		}
		check(txn.Set(key, value))
		return txn.Commit(ctx)
	}
}

func (z *zones) near(version uint64, isStale bool) *txnsnapshot.KVSnapshot {
	snapshot := z.GetSnapshot(version)
	snapshot.SetReplicaRead(kv.ReplicaReadMixed)
	snapshot.SetIsStalenessReadOnly(isStale)
	snapshot.SetMatchStoreLabels([]*metapb.StoreLabel{{Key: "zone", Value: "3"}})
	return snapshot
}

func (z *zones) stale() *txnsnapshot.KVSnapshot {
	return z.near(must(z.GetOracle().GetStaleTimestamp(ctx, oracle.GlobalTxnScope, 30)), true)
}

// failure returns the error of a read, unless its key is only missing.
func failure[T any](_ T, err error) error {
	if tikverr.IsErrNotFound(err) {
		return nil
	}
	return err
}
