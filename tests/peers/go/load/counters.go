// Increments of a few counters with client-go, as benches/compare/counters.rs runs them with the Rust clients.

package main

import (
	"context"
	"encoding/binary"
	"fmt"
	"time"

	tikverr "github.com/tikv/client-go/v2/error"
	"github.com/tikv/client-go/v2/kv"
	"github.com/tikv/client-go/v2/txnkv"
)

const (
	counterClients = 4
	counterKeys    = 10
)

type counters struct {
	clients []*txnkv.Client
	callers int
	// The names of the client and of the row.
	tuning, row string
	prefix      string
}

// keys returns the sorted keys of transaction number n.
func (c counters) keys(n int) [][]byte {
	first, count := 0, 1
	switch c.row {
	case "one-of-ten":
		first = draw(n, counterKeys)
	case "all-ten":
		count = counterKeys
	}
	keys := make([][]byte, count)
	for i := range keys {
		keys[i] = fmt.Appendf(nil, "%scounter/%d", c.prefix, first+i)
	}
	return keys
}

// operate runs transaction number n until it commits.
func (c counters) operate(n int) {
	ctx, client, keys := context.Background(), c.clients[n%c.callers%len(c.clients)], c.keys(n)
	for {
		txn := must(client.Begin())
		txn.SetEnable1PC(true)
		txn.SetEnableAsyncCommit(true)
		txn.SetCausalConsistency(true)
		values := c.read(ctx, client, txn, keys)
		for _, key := range keys {
			count := uint64(0)
			if old := values[string(key)]; len(old) > 0 {
				count = binary.BigEndian.Uint64(old)
			}
			check(txn.Set(key, binary.BigEndian.AppendUint64(nil, count+1)))
		}
		if err := txn.Commit(ctx); !tikverr.IsErrWriteConflict(err) {
			check(err)
			return
		}
	}
}

// read returns the values of the keys, and locks them unless the mode is optimistic.
func (c counters) read(ctx context.Context, client *txnkv.Client, txn *txnkv.KVTxn, keys [][]byte) map[string][]byte {
	values := map[string][]byte{}
	if c.tuning != "go-pessimistic" && c.tuning != "go-fair" {
		for key, entry := range must(txn.BatchGet(ctx, keys)) {
			values[key] = entry.Value
		}
		return values
	}
	txn.SetPessimistic(true)
	lock := func(forUpdateTS uint64, keys [][]byte) (hasConflict bool) {
		for {
			request := kv.NewLockCtx(forUpdateTS, kv.LockAlwaysWait, time.Now())
			request.InitReturnValues(len(keys))
			if err := txn.LockKeys(ctx, request, keys...); !tikverr.IsErrWriteConflict(err) {
				check(err)
				for key, locked := range request.Values {
					values[key] = locked.Value
				}
				return request.MaxLockedWithConflictTS != 0
			}
			forUpdateTS = must(client.GetTimestamp(ctx))
		}
	}
	if c.tuning == "go-pessimistic" {
		lock(txn.StartTS(), keys)
		return values
	}
	// Fair locking applies only to a request with one key.
	txn.StartAggressiveLocking()
	hasConflict := lock(txn.StartTS(), keys[:1])
	txn.DoneAggressiveLocking(ctx)
	// After a conflict, the commit needs one new timestamp to be above it.
	if len(keys) > 1 {
		lock(must(client.GetTimestamp(ctx)), keys[1:])
	} else {
		txn.SetCausalConsistency(!hasConflict)
	}
	return values
}
