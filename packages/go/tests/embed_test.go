package tests

import (
	"net/url"
	"os"
	"path/filepath"
	"strings"
	"testing"
	"time"

	"go.uber.org/zap"
	"go.uber.org/zap/zaptest/observer"

	"kelson.invalid/kelson/embed"
)

func local(t *testing.T) *embed.Config {
	t.Helper()
	free, err := url.Parse("http://127.0.0.1:0")
	must(t, err)
	config := embed.NewConfig()
	config.ListenClientUrls, config.AdvertiseClientUrls = []url.URL{*free}, []url.URL{*free}
	config.ListenPeerUrls, config.AdvertisePeerUrls = []url.URL{*free}, []url.URL{*free}
	config.InitialCluster = config.InitialClusterFromName(config.Name)
	return config
}

func TestAnEmbeddedMemberServesAndKeepsItsData(t *testing.T) {
	t.Parallel()
	config := local(t)
	config.Dir = t.TempDir()
	for _, value := range []string{"", "hello"} {
		etcd, err := embed.StartEtcd(config)
		must(t, err)
		defer etcd.Close()
		select {
		case <-etcd.Server.ReadyNotify():
		case <-time.After(time.Minute):
			t.Fatal(etcd.Log())
		}
		client := connect(t, etcd.Clients[0].Addr().String())
		if value != "" {
			expect(t, client, value)
		}
		put(t, client, "hello")
		etcd.Close()
		<-etcd.Server.StopNotify()
		if err, more := <-etcd.Err(); more {
			t.Fatalf("an end that was asked for is a failure: %v", err)
		}
	}
}

func TestAFieldIsAFlag(t *testing.T) {
	t.Parallel()
	config := local(t)
	config.MaxRequestBytes = 100
	etcd, err := embed.StartEtcd(config)
	must(t, err)
	defer etcd.Close()
	_, err = connect(t, etcd.Clients[0].Addr().String()).Put(t.Context(), "greeting", strings.Repeat("hello", 10_000))
	if err == nil || !strings.Contains(err.Error(), "request is too large") {
		t.Fatal(err)
	}
}

func TestAWrongFieldIsAnError(t *testing.T) {
	t.Parallel()
	config := local(t)
	config.AutoCompactionMode = "sometimes"
	if _, err := embed.StartEtcd(config); err == nil || !strings.Contains(err.Error(), "sometimes") {
		t.Fatal(err)
	}
}

func TestTheLogGoesToFilesAndToAZapLogger(t *testing.T) {
	t.Parallel()
	core, seen := observer.New(zap.InfoLevel)
	file := filepath.Join(t.TempDir(), "log")
	config := local(t)
	config.Logger, config.LogLevel, config.LogOutputs = "zap", "info", []string{"stderr", file}
	config.ZapLoggerBuilder = embed.NewZapLoggerBuilder(zap.New(core))
	etcd, err := embed.StartEtcd(config)
	must(t, err)
	etcd.Close()
	const line = "ready to serve client requests"
	text, err := os.ReadFile(file)
	must(t, err)
	if !strings.Contains(string(text), line) || !strings.Contains(etcd.Log(), line) || seen.FilterMessage(line).Len() == 0 {
		t.Fatalf("in the file:\n%s\nin the logger: %v", text, seen.All())
	}
}
