// A writer with client-go for `just chaos --feeds`, half of whose transactions fail:
//
//	failing PD...
//
// Each of those begins right after a commit of its secondary key, often at that commit's timestamp.
// TiKV then writes no rollback record, and change feeds have to free themselves. The program prints
// a line for each such rollback, and ends with its standard input.
package main

import (
	"context"
	"fmt"
	"io"
	"math/rand/v2"
	"os"
	"time"

	"github.com/pingcap/log"
	tikverr "github.com/tikv/client-go/v2/error"
	"github.com/tikv/client-go/v2/kv"
	"github.com/tikv/client-go/v2/txnkv"
	"go.uber.org/zap/zapcore"
)

// As in examples/chaos/feeds.rs.
const (
	keys  = 2000
	taken = "a/taken"
)

func main() {
	log.SetLevel(zapcore.FatalLevel)
	client, err := txnkv.NewClient(os.Args[1:])
	if err != nil {
		panic(err)
	}
	go func() {
		for range time.Tick(300 * time.Millisecond) {
			key := fmt.Appendf(nil, "f/%04d", rand.IntN(keys))
			// Other errors come from the faults of the servers.
			first, err := write(client, key, false)
			if err != nil {
				continue
			}
			second, err := write(client, key, true)
			if tikverr.IsErrKeyExist(err) && second.StartTS() == first.CommitTS() {
				fmt.Println("unrecorded rollback")
			}
		}
	}()
	_, _ = io.Copy(io.Discard, os.Stdin)
}

// write commits a value, together with an insert of a key that exists if it must fail.
func write(client *txnkv.Client, key []byte, mustFail bool) (*txnkv.KVTxn, error) {
	txn, err := client.Begin()
	if err != nil {
		return nil, err
	}
	txn.SetEnable1PC(true)
	txn.SetEnableAsyncCommit(true)
	value := fmt.Append(nil, txn.StartTS())
	if err = txn.Set(key, value); err == nil && mustFail {
		err = txn.GetMemBuffer().SetWithFlags([]byte(taken), value, kv.SetPresumeKeyNotExists)
	}
	if err != nil {
		return nil, err
	}
	return txn, txn.Commit(context.Background())
}
