// client-go in `just compare recovery`:
//
//	load probe go PD,...
//
// It takes the commands of benches/compare/recovery/probe.rs, and makes the same calls.

package main

import (
	"bufio"
	"context"
	"fmt"
	"os"
	"strings"
	"time"

	tikverr "github.com/tikv/client-go/v2/error"
	"github.com/tikv/client-go/v2/kv"
	"github.com/tikv/client-go/v2/txnkv"
)

func probe(pd []string) {
	client := must(txnkv.NewClient(pd))
	timeout := 30 * time.Second
	for lines := bufio.NewScanner(os.Stdin); lines.Scan(); {
		words := strings.Fields(lines.Text())
		if words[0] == "timeout" {
			timeout = must(time.ParseDuration(words[1] + "ms"))
			continue
		}
		go func(timeout time.Duration) {
			if err := transact(client, timeout, words[1], words[2:]); err != nil {
				fmt.Printf("%s %q\n", words[0], err.Error())
			} else {
				fmt.Println(words[0])
			}
		}(timeout)
	}
}

// transact reads, writes, or locks and writes the keys one by one, and commits.
func transact(client *txnkv.Client, timeout time.Duration, verb string, keys []string) error {
	txn, err := client.Begin()
	if err != nil {
		return err
	}
	txn.SetEnable1PC(true)
	txn.SetEnableAsyncCommit(true)
	txn.SetPessimistic(verb == "lock")
	for _, key := range keys {
		if err := access(client, timeout, txn, verb, []byte(key)); err != nil {
			return err
		}
	}
	ctx, cancel := context.WithTimeout(context.Background(), timeout)
	defer cancel()
	return txn.Commit(ctx)
}

func access(client *txnkv.Client, timeout time.Duration, txn *txnkv.KVTxn, verb string, key []byte) error {
	ctx, cancel := context.WithTimeout(context.Background(), timeout)
	defer cancel()
	switch verb {
	case "read":
		if _, err := txn.Get(ctx, key); !tikverr.IsErrNotFound(err) {
			return err
		}
		return nil
	case "lock":
		if err := lockKey(ctx, client, txn, key); err != nil {
			return err
		}
	}
	return txn.Set(key, []byte("v"))
}

// lockKey requests a new timestamp only after a write conflict.
func lockKey(ctx context.Context, client *txnkv.Client, txn *txnkv.KVTxn, key []byte) error {
	for forUpdateTS := txn.StartTS(); ; {
		err := txn.LockKeys(ctx, kv.NewLockCtx(forUpdateTS, kv.LockAlwaysWait, time.Now()), key)
		if !tikverr.IsErrWriteConflict(err) {
			return err
		}
		if forUpdateTS, err = client.GetTimestamp(ctx); err != nil {
			return err
		}
	}
}
