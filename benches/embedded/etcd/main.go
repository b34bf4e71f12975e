// Measures etcd embedded in a Go program, for `benches/run embedded`. The workload, arguments and
// output are those of ../main.rs.
package main

import (
	"context"
	"errors"
	"fmt"
	"log"
	"net/url"
	"os"
	"slices"
	"strings"
	"time"

	clientv3 "go.etcd.io/etcd/client/v3"
	"go.etcd.io/etcd/server/v3/embed"
	"go.etcd.io/etcd/server/v3/etcdserver/api/v3client"
)

const (
	key        = "key"
	valueBytes = 256
)

func main() {
	if err := run(os.Args[1:]); err != nil {
		log.Fatal(err)
	}
}

func run(args []string) (err error) {
	if len(args) != 3 || (args[0] != "in-process" && args[0] != "TCP") {
		return errors.New("usage: embedded-etcd in-process|TCP DATA_DIR SECONDS")
	}
	usesTCP := args[0] == "TCP"
	period, err := time.ParseDuration(args[2] + "s")
	if err != nil {
		return err
	}
	began := time.Now()
	member, err := embed.StartEtcd(configure(args[1], usesTCP))
	if err != nil {
		return err
	}
	defer member.Close()
	<-member.Server.ReadyNotify()
	client := v3client.New(member.Server)
	if usesTCP {
		client, err = clientv3.New(clientv3.Config{Endpoints: []string{member.Clients[0].Addr().String()}})
		if err != nil {
			return err
		}
		defer func() { err = errors.Join(err, client.Close()) }()
	}
	ctx, value := context.Background(), strings.Repeat("v", valueBytes)
	get := func() error { _, err := client.Get(ctx, key); return err }
	put := func() error { _, err := client.Put(ctx, key, value); return err }
	if err := get(); err != nil {
		return err
	}
	fmt.Println("Start", time.Since(began).Seconds())
	return errors.Join(printMedian("Put", period, put), printMedian("Get", period, get))
}

func configure(dir string, usesTCP bool) *embed.Config {
	config := embed.NewConfig()
	config.Dir, config.LogLevel = dir, "fatal"
	config.ListenPeerUrls, config.ListenClientUrls = nil, nil
	config.EnableGRPCGateway = false
	if usesTCP {
		config.ListenClientUrls = []url.URL{{Scheme: "http", Host: "127.0.0.1:0"}}
	}
	return config
}

func printMedian(name string, period time.Duration, call func() error) error {
	var latencies []time.Duration
	for end := time.Now().Add(period); len(latencies) == 0 || time.Now().Before(end); {
		began := time.Now()
		if err := call(); err != nil {
			return err
		}
		latencies = append(latencies, time.Since(began))
	}
	slices.Sort(latencies)
	fmt.Println(name, latencies[len(latencies)/2].Seconds())
	return nil
}
