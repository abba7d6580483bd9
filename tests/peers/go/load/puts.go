// Single puts with client-go, to the keys of benches/compare/puts.rs.

package main

import (
	"bytes"
	"context"
	"fmt"

	"github.com/tikv/client-go/v2/txnkv"
)

const putRegions = 100

var putValue = bytes.Repeat([]byte("v"), 100)

// puts returns a function that commits put number n in one phase, with causal consistency.
func puts(client *txnkv.Client, key func(n int) []byte) func(n int) {
	causal := table{client: client, isCausal: true}
	return func(n int) { causal.write(context.Background(), key(n), putValue, false) }
}

func putKey(n int) []byte {
	return fmt.Appendf(nil, "write/put/%08d", n)
}

func spreadKey(n int) []byte {
	return fmt.Appendf(nil, "write/spread/%02d/%08d", draw(n, putRegions), n)
}

// oneForEachRegion returns the number of one put to each region.
func oneForEachRegion() []int {
	numbers := make([]int, putRegions)
	for region := range numbers {
		for draw(numbers[region], putRegions) != region {
			numbers[region]++
		}
	}
	return numbers
}
