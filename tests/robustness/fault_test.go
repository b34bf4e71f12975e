package robustness

import (
	"context"
	"errors"
	"testing"
	"time"

	"go.uber.org/zap"

	clientv3 "go.etcd.io/etcd/client/v3"
	"go.etcd.io/etcd/tests/v3/framework/e2e"
	"go.etcd.io/etcd/tests/v3/robustness/failpoint"
	"go.etcd.io/etcd/tests/v3/robustness/identity"
	"go.etcd.io/etcd/tests/v3/robustness/report"
)

// followerSnapshot blocks a follower until it needs a snapshot. The embedded upstream fault picks
// any member, but the proxy blocks only incoming connections. A kelson leader replicates on the
// connections that it opens, so it would never fall behind.
type followerSnapshot struct{ failpoint.Failpoint }

func (followerSnapshot) Inject(
	ctx context.Context, t *testing.T, _ *zap.Logger, cluster *e2e.EtcdProcessCluster, _ time.Time, _ identity.Provider,
) ([]report.ClientReport, error) {
	for _, member := range cluster.Procs {
		status, err := statusOf(ctx, member)
		if err != nil {
			return nil, err
		}
		if status.Leader != 0 && status.Leader != status.Header.MemberId {
			return nil, failpoint.Blackhole(ctx, t, member, cluster, true)
		}
	}
	return nil, errors.New("no member is a follower")
}

func statusOf(ctx context.Context, member e2e.EtcdProcess) (*clientv3.StatusResponse, error) {
	endpoints := member.EndpointsGRPC()
	client, err := clientv3.New(clientv3.Config{Endpoints: endpoints, Logger: zap.NewNop()})
	if err != nil {
		return nil, err
	}
	defer client.Close()
	return client.Status(ctx, endpoints[0])
}
