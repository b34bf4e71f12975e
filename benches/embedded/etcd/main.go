// Measures etcd embedded in a Go program, for `benches/run embedded`. The workload, arguments and
// output are those of ../main.rs. etcd has one in-process transport, so "channel" also uses v3client.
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
	"sync"
	"time"

	clientv3 "go.etcd.io/etcd/client/v3"
	"go.etcd.io/etcd/server/v3/embed"
	"go.etcd.io/etcd/server/v3/etcdserver/api/v3client"
)

var (
	callerCounts = []int{1, 64}
	value        = strings.Repeat("v", 256)
)

// A call runs one operation and returns the time of its completion.
type call func() (time.Time, error)

func main() {
	if err := run(os.Args[1:]); err != nil {
		log.Fatal(err)
	}
}

func run(args []string) (err error) {
	if len(args) != 3 || !slices.Contains([]string{"in-process", "channel", "TCP"}, args[0]) {
		return errors.New("usage: embedded-etcd in-process|channel|TCP DATA_DIR SECONDS")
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
	if _, err := client.Get(context.Background(), callerKey(0)); err != nil {
		return err
	}
	fmt.Println("Start", time.Since(began).Seconds())
	if _, err := client.Put(context.Background(), callerKey(0), value); err != nil || period == 0 {
		return err
	}
	for _, count := range callerCounts {
		for _, operation := range []string{"Put", "Get", "Watch"} {
			if err := measure(client, operation, count, period); err != nil {
				return err
			}
		}
	}
	return nil
}

func callerKey(caller int) string {
	return fmt.Sprintf("key-%d", caller)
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

func measure(client *clientv3.Client, operation string, count int, period time.Duration) (err error) {
	ctx, cancel := context.WithCancel(context.Background())
	defer cancel()
	calls := make([]call, count)
	for i := range calls {
		if calls[i], err = newCall(ctx, client, operation, callerKey(i)); err != nil {
			return err
		}
	}
	results, errs := make([][]time.Duration, count), make([]error, count)
	var callers sync.WaitGroup
	began := time.Now()
	for i := range calls {
		callers.Go(func() { results[i], errs[i] = repeat(calls[i], began.Add(period)) })
	}
	callers.Wait()
	seconds := time.Since(began).Seconds()
	if err := errors.Join(errs...); err != nil {
		return err
	}
	latencies := slices.Concat(results...)
	slices.Sort(latencies)
	fmt.Println(operation, count, latencies[len(latencies)/2].Seconds(), float64(len(latencies))/seconds)
	return nil
}

func repeat(once call, end time.Time) ([]time.Duration, error) {
	var latencies []time.Duration
	for len(latencies) == 0 || time.Now().Before(end) {
		began := time.Now()
		completed, err := once()
		if err != nil {
			return nil, err
		}
		latencies = append(latencies, completed.Sub(began))
	}
	return latencies, nil
}

func newCall(ctx context.Context, client *clientv3.Client, operation, key string) (call, error) {
	switch operation {
	case "Get":
		return func() (time.Time, error) { _, err := client.Get(ctx, key); return time.Now(), err }, nil
	case "Put":
		return func() (time.Time, error) { _, err := client.Put(ctx, key, value); return time.Now(), err }, nil
	default:
		return newWatchCall(ctx, client, key)
	}
}

func newWatchCall(ctx context.Context, client *clientv3.Client, key string) (call, error) {
	responses := client.Watch(ctx, key, clientv3.WithCreatedNotify())
	if response := <-responses; !response.Created {
		return nil, errors.Join(errors.New("the watch was not created"), response.Err())
	}
	// The event can arrive before the put's response, so another goroutine takes its time.
	deliveries := make(chan time.Time, 1)
	go func() {
		defer close(deliveries)
		for response := range responses {
			if len(response.Events) != 1 {
				return
			}
			deliveries <- time.Now()
		}
	}()
	return func() (time.Time, error) {
		if _, err := client.Put(ctx, key, value); err != nil {
			return time.Time{}, err
		}
		delivered, ok := <-deliveries
		if !ok {
			return time.Time{}, errors.New("expected one event")
		}
		return delivered, nil
	}, nil
}
