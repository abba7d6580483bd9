// The operations of YCSB with client-go, as benches/compare/records.rs runs them with the Rust clients.

package main

import (
	"context"
	"math"

	tikverr "github.com/tikv/client-go/v2/error"
	"github.com/tikv/client-go/v2/txnkv"
)

const valueBytes = 1000

type table struct {
	client    *txnkv.Client
	generator *generator
	prefix    string
	// Point reads need no timestamp.
	readsAtMax bool
	// Writes need no second timestamp.
	isCausal bool
}

// operate runs operation number n, and checks its result.
func (t table) operate(n int) {
	ctx := context.Background()
	drawn, record, rows := t.generator.operation(uint64(n))
	key, value := recordKey(t.prefix, record), t.generator.value(uint64(n))
	switch drawn {
	case read:
		version := uint64(math.MaxUint64)
		if !t.readsAtMax {
			version = must(t.client.GetTimestamp(ctx))
		}
		if len(must(t.client.GetSnapshot(version).Get(ctx, key)).Value) != valueBytes {
			panic("the value has another length")
		}
	case update:
		t.write(ctx, key, value, false)
	case insert:
		t.write(ctx, key, value, false)
		t.generator.acknowledge(record)
	case scan:
		t.scan(ctx, key, rows)
	case readModifyWrite:
		t.write(ctx, key, value, true)
	}
}

func (t table) scan(ctx context.Context, start []byte, limit int) {
	snapshot := t.client.GetSnapshot(must(t.client.GetTimestamp(ctx)))
	// client-go takes a batch size of 1 for the default, 256.
	snapshot.SetScanBatchSize(max(limit, 2))
	rows := must(snapshot.Iter(start, []byte(t.prefix+"v")))
	defer rows.Close()
	if !rows.Valid() {
		panic("rows are missing")
	}
	// A step beyond the last row would fetch another batch.
	for count := 1; count < limit && rows.Valid(); count++ {
		check(rows.Next())
	}
}

func (t table) write(ctx context.Context, key, value []byte, readsFirst bool) {
	for {
		txn := must(t.client.Begin())
		txn.SetEnable1PC(true)
		txn.SetEnableAsyncCommit(true)
		txn.SetCausalConsistency(t.isCausal)
		if readsFirst {
			must(txn.Get(ctx, key))
		}
		check(txn.Set(key, value))
		if err := txn.Commit(ctx); !tikverr.IsErrWriteConflict(err) {
			check(err)
			return
		}
	}
}
