// Three zones with a store each. The client is in that of store 3, away from PD and the leader.

package main

import (
	"bytes"
	"context"
	"fmt"
	"io"
	"net"
	"net/http"
	"os/exec"
	"strings"
	"time"

	"github.com/pingcap/kvproto/pkg/metapb"
	"github.com/pingcap/kvproto/pkg/pdpb"
	"github.com/tikv/client-go/v2/oracle"
	"github.com/tikv/client-go/v2/rawkv"
	"github.com/tikv/client-go/v2/tikv"
	pd "github.com/tikv/pd/client"
	"github.com/tikv/pd/client/opt"
	"github.com/tikv/pd/client/pkg/caller"
	"google.golang.org/grpc"
)

const distant = 100 * time.Millisecond

type zones struct {
	*tikv.KVStore
	raw          *rawkv.Client
	old          uint64
	server       *exec.Cmd
	input        io.Closer
	adminAddress string
}

func start(program string) *zones {
	// A panic skips the deferred calls of other goroutines, but it closes the shell's input.
	const untilInputEnds = `"$0" "$@" & exec >&-; read -r _; kill $!; wait`
	z := &zones{server: exec.Command("sh", "-c", untilInputEnds, program, "--resolved-ts-interval-ms", "1000", "--admin-addr")}
	z.input = must(z.server.StdinPipe())
	output := must(z.server.StdoutPipe())
	check(z.server.Start())
	endpoints := make([]string, 1)
	must(fmt.Fscanf(output, "listening pd=%s stores=3\nadmin=%s", &endpoints[0], &z.adminAddress))
	for _, store := range []int{1, 2} {
		z.admin("set_latency", fmt.Sprintf(`{"store": %d, "delay_ms": %d}`, store, distant.Milliseconds()))
	}
	options := opt.WithGRPCDialOptions(grpc.WithContextDialer(dialDistant), grpc.WithChainUnaryInterceptor(addLabels))
	client := tikv.NewCodecPDClient(tikv.ModeTxn, must(pd.NewClient(caller.TestComponent, endpoints, pd.SecurityOption{}, options)))
	stores := tikv.NewRPCClient(tikv.WithCodec(client.GetCodec()))
	z.KVStore = must(tikv.NewKVStore(endpoints[0], client, tikv.NewMockSafePointKV(), stores))
	z.raw = must(rawkv.NewClientWithOpts(ctx, endpoints, rawkv.WithPDOptions(options)))
	z.old = must(z.CurrentTimestamp(oracle.GlobalTxnScope))
	return z
}

func (z *zones) stop() {
	check(z.input.Close())
	check(z.server.Wait())
}

func (z *zones) admin(command, arguments string) {
	response := must(http.Post("http://"+z.adminAddress+"/"+command, "application/json", strings.NewReader(arguments)))
	check(response.Body.Close())
	if response.StatusCode != http.StatusOK {
		panic(command + ": " + response.Status)
	}
}

// addLabels gives each store in PD's responses its id as its zone. tikv-mock has no command for that.
func addLabels(ctx context.Context, method string, request, response any, connection *grpc.ClientConn, invoke grpc.UnaryInvoker, options ...grpc.CallOption) error {
	err := invoke(ctx, method, request, response, connection, options...)
	var stores []*metapb.Store
	switch response := response.(type) {
	case *pdpb.GetStoreResponse:
		stores = append(stores, response.Store)
	case *pdpb.GetAllStoresResponse:
		stores = response.Stores
	}
	for _, store := range stores {
		if store != nil {
			store.Labels = []*metapb.StoreLabel{{Key: "zone", Value: fmt.Sprint(store.Id)}}
		}
	}
	return err
}

// distantConn delays all that is written by one round trip. gRPC writes from one goroutine.
type distantConn struct {
	net.Conn
	// Is closed when the last write has been passed on.
	written chan struct{}
}

func dialDistant(ctx context.Context, address string) (net.Conn, error) {
	connection, err := new(net.Dialer).DialContext(ctx, "tcp", address)
	if err != nil {
		return nil, err
	}
	written := make(chan struct{})
	close(written)
	return &distantConn{connection, written}, nil
}

func (c *distantConn) Write(data []byte) (int, error) {
	data, before, written := bytes.Clone(data), c.written, make(chan struct{})
	c.written = written
	time.AfterFunc(distant, func() {
		<-before
		// The reading side reports a broken connection.
		_, _ = c.Conn.Write(data)
		close(written)
	})
	return len(data), nil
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
