// Command tester runs the service from which the tests of nats.go request their servers.
//
//	tester -server BINARY -dir DIRECTORY   starts robust-server for each request
//	tester -reference -dir DIRECTORY       starts nats-server instead
//
// The first line of standard output is the value for TESTER_NATS_URL. The service stops when standard input closes.
package main

import (
	"context"
	"flag"
	"fmt"
	"io"
	"log"
	"os"

	"github.com/synadia-io/orbit.go/ntf"
	"github.com/synadia-io/orbit.go/ntf/backend"
)

func main() {
	binary := flag.String("server", "", "the robust-server binary")
	reference := flag.Bool("reference", false, "start nats-server instead")
	dir := flag.String("dir", "", "the directory for the files of the servers")
	flag.IntVar(&nodesPerServer, "nodes", 1, "the size of the cluster that stands for a single server")
	flag.BoolVar(&restartsStorage, "restart-all", false, "restart all nodes of that cluster instead of one")
	flag.BoolVar(&relaysClients, "relay", false, "accept the connections to a server while its process starts")
	flag.StringVar(&pauseAfter, "pause-after", "", "with -relay, wait after each line from a server with this text")
	flag.Parse()

	options := ntf.Options{Dir: *dir, AdvertiseHost: "localhost"}
	if !*reference {
		factory := func(_ context.Context, options backend.Options) (backend.Backend, error) {
			return newBackend(*binary, options.Dir), nil
		}
		options.Backends = map[string]backend.Factory{"robustmq": factory}
		options.Backend = "robustmq"
	}
	service, err := ntf.New(context.Background(), options)
	if err != nil {
		log.Fatal(err)
	}
	defer service.Close()
	fmt.Printf("nats://localhost:%d\n", service.Port())
	_, _ = io.Copy(io.Discard, os.Stdin)
}
