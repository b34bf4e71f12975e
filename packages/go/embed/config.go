// Package embed has the shape of go.etcd.io/etcd/server/v3/embed, so that tests which start etcd within themselves start kelson with
// another import line. The server is a process of its own; it ends with Close, and with this program at the latest.
package embed

import (
	"fmt"
	"net/url"
	"reflect"
	"strings"
	"time"
)

// The values of Config.ClusterState.
const (
	ClusterStateFlagNew      = "new"
	ClusterStateFlagExisting = "existing"
)

// Config has the fields of etcd's that tests set, under their names. Each is the flag in its tag; a field with its zero value leaves the flag
// at its default. Any other flag goes into Flags.
type Config struct {
	Name string `flag:"name"`
	// Dir is where the data is kept. Without it everything is in memory.
	Dir    string `flag:"data-dir"`
	WalDir string `flag:"wal-dir"`

	// In URLs for clients the port 0 is any free one; see Etcd.Clients.
	ListenPeerUrls, ListenClientUrls       []url.URL
	AdvertisePeerUrls, AdvertiseClientUrls []url.URL
	ListenMetricsUrls                      []url.URL

	InitialCluster      string `flag:"initial-cluster"`
	InitialClusterToken string `flag:"initial-cluster-token"`
	ClusterState        string `flag:"initial-cluster-state"`
	ForceNewCluster     bool   `flag:"force-new-cluster"`

	TickMs     uint `flag:"heartbeat-interval"`
	ElectionMs uint `flag:"election-timeout"`

	SnapshotCount     uint64 `flag:"snapshot-count"`
	QuotaBackendBytes int64  `flag:"quota-backend-bytes"`
	MaxTxnOps         uint   `flag:"max-txn-ops"`
	MaxRequestBytes   uint   `flag:"max-request-bytes"`
	UnsafeNoFsync     bool   `flag:"unsafe-no-fsync"`

	AutoCompactionMode          string        `flag:"auto-compaction-mode"`
	AutoCompactionRetention     string        `flag:"auto-compaction-retention"`
	WatchProgressNotifyInterval time.Duration `flag:"watch-progress-notify-interval"`

	AuthToken    string `flag:"auth-token"`
	AuthTokenTTL uint   `flag:"auth-token-ttl"`
	BcryptCost   uint   `flag:"bcrypt-cost"`

	// LogLevel is warn without a value. Etcd.Log has what was logged.
	LogLevel string `flag:"log-level"`
	// Logger is etcd's only one, "zap".
	Logger string `flag:"logger"`
	// LogOutputs are files that get the log, too. "default", "stderr" and "stdout" are Etcd.Log.
	LogOutputs []string
	// ZapLoggerBuilder is what NewZapLoggerBuilder returns.
	ZapLoggerBuilder func(*Config) error
	logger           Sugared

	// Flags are further ones of etcd's, such as "--cert-file=server.crt".
	Flags []string
	// Program is the server's path. Without it, $KELSON or the first `kelson` on the PATH.
	Program string
}

// NewConfig returns a member for clients on localhost:2379 and peers on localhost:2380, which keeps everything in memory until Dir is set.
func NewConfig() *Config {
	client, peer := []url.URL{{Scheme: "http", Host: "localhost:2379"}}, []url.URL{{Scheme: "http", Host: "localhost:2380"}}
	config := &Config{
		Name:                "default",
		ListenPeerUrls:      peer,
		ListenClientUrls:    client,
		AdvertisePeerUrls:   peer,
		AdvertiseClientUrls: client,
		ClusterState:        ClusterStateFlagNew,
		InitialClusterToken: "etcd-cluster",
	}
	config.InitialCluster = config.InitialClusterFromName(config.Name)
	return config
}

// InitialClusterFromName returns an InitialCluster of this member alone.
func (c Config) InitialClusterFromName(name string) string {
	if name == "" {
		name = "default"
	}
	var members []string
	for _, peer := range c.AdvertisePeerUrls {
		members = append(members, name+"="+peer.String())
	}
	return strings.Join(members, ",")
}

// arguments returns the configuration as flags.
func (c Config) arguments() []string {
	var flags []string
	value := reflect.ValueOf(c)
	for i := range value.NumField() {
		name, field := value.Type().Field(i).Tag.Get("flag"), value.Field(i)
		if name != "" && !field.IsZero() {
			flags = append(flags, fmt.Sprintf("--%s=%v", name, field.Interface()))
		}
	}
	for _, urls := range []struct {
		flag string
		urls []url.URL
	}{
		{"listen-peer-urls", c.ListenPeerUrls},
		{"listen-client-urls", c.ListenClientUrls},
		{"initial-advertise-peer-urls", c.AdvertisePeerUrls},
		{"advertise-client-urls", c.AdvertiseClientUrls},
		{"listen-metrics-urls", c.ListenMetricsUrls},
	} {
		var texts []string
		for _, one := range urls.urls {
			texts = append(texts, one.String())
		}
		if len(texts) > 0 {
			flags = append(flags, "--"+urls.flag+"="+strings.Join(texts, ","))
		}
	}
	if files := c.logFiles(); len(files) > 0 {
		flags = append(flags, "--log-outputs=stderr,"+strings.Join(files, ","))
	}
	return append(flags, c.Flags...)
}

func (c Config) logFiles() []string {
	var files []string
	for _, output := range c.LogOutputs {
		if output != "default" && output != "stderr" && output != "stdout" {
			files = append(files, output)
		}
	}
	return files
}
