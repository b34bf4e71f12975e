// The testcontainers module for Go, with kelson's image. ../test.sh runs it.
package image

import (
	"context"
	"io"
	"os"
	"strings"
	"testing"
	"time"

	"github.com/testcontainers/testcontainers-go"
	"github.com/testcontainers/testcontainers-go/exec"
	"github.com/testcontainers/testcontainers-go/modules/etcd"
	clientv3 "go.etcd.io/etcd/client/v3"
)

func TestOneMember(t *testing.T) {
	use(t, 1)
}

func TestDataDirectoryAndMoreFlags(t *testing.T) {
	use(t, 1, etcd.WithDataDir(), etcd.WithAdditionalArgs("--auto-compaction-retention=1"))
}

func TestThreeMembers(t *testing.T) {
	use(t, 3, etcd.WithNodes("etcd-1", "etcd-2", "etcd-3"), etcd.WithClusterToken("token"), etcd.WithDataDir())
}

// use writes at the first member, reads at each, and asks the image's etcdctl who the members are.
func use(t *testing.T, members int, options ...testcontainers.ContainerCustomizer) {
	ctx, cancel := context.WithTimeout(t.Context(), time.Minute)
	defer cancel()
	container, err := etcd.Run(ctx, os.Getenv("ETCD_IMAGE"), options...)
	testcontainers.CleanupContainer(t, container)
	must(t, err)
	endpoints, err := container.ClientEndpoints(ctx)
	must(t, err)
	for number, endpoint := range endpoints {
		client, err := clientv3.New(clientv3.Config{Endpoints: []string{endpoint}})
		must(t, err)
		defer client.Close()
		if number == 0 {
			_, err = client.Put(ctx, "greeting", "hello")
			must(t, err)
		}
		got, err := client.Get(ctx, "greeting")
		must(t, err)
		if len(got.Kvs) != 1 || string(got.Kvs[0].Value) != "hello" {
			t.Fatalf("%s has %v", endpoint, got.Kvs)
		}
	}
	code, output, err := container.Exec(ctx, []string{"etcdctl", "member", "list"}, exec.Multiplexed())
	must(t, err)
	list, err := io.ReadAll(output)
	must(t, err)
	if code != 0 || strings.Count(string(list), ", started, ") != members {
		t.Fatalf("etcdctl member list ends with %d:\n%s", code, list)
	}
}

func must(t *testing.T, err error) {
	t.Helper()
	if err != nil {
		t.Fatal(err)
	}
}
