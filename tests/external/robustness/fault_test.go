package robustness

import (
	"context"
	"errors"
	"fmt"
	"testing"
	"time"

	"github.com/stretchr/testify/assert"
	"go.uber.org/zap"

	clientv3 "go.etcd.io/etcd/client/v3"
	"go.etcd.io/etcd/tests/v3/framework/e2e"
	"go.etcd.io/etcd/tests/v3/robustness/client"
	"go.etcd.io/etcd/tests/v3/robustness/failpoint"
	"go.etcd.io/etcd/tests/v3/robustness/identity"
	"go.etcd.io/etcd/tests/v3/robustness/report"
	"go.etcd.io/etcd/tests/v3/robustness/traffic"
)

const recoveryTimeout = time.Minute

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

// untilRecovered delays the put with which the upstream traffic ends, and which it does not retry.
// If the proxy drops part of a TLS handshake, a peer waits ten seconds for it. Traffic during that
// time would add more indeterminate writes than the linearizability check can handle.
type untilRecovered struct {
	traffic.Traffic
	t       *testing.T
	cluster *e2e.EtcdProcessCluster
}

// RunCompactLoop runs once, and the last put waits for it.
func (u untilRecovered) RunCompactLoop(ctx context.Context, c *client.RecordingClient, param traffic.RunCompactLoopParam) {
	u.Traffic.RunCompactLoop(ctx, c, param)
	assert.NoError(u.t, awaitRecovery(ctx, u.cluster))
}

// awaitRecovery waits until every member has granted a lease, a write that keeps the revision.
func awaitRecovery(ctx context.Context, cluster *e2e.EtcdProcessCluster) error {
	ctx, cancel := context.WithTimeout(ctx, recoveryTimeout)
	defer cancel()
	for _, member := range cluster.Procs {
		client, err := connect(member)
		if err != nil {
			return err
		}
		defer client.Close()
		for _, err = client.Grant(ctx, 3600); err != nil; _, err = client.Grant(ctx, 3600) {
			if ctx.Err() != nil {
				return fmt.Errorf("%s takes no write after the fault: %w", member.Config().Name, err)
			}
			time.Sleep(100 * time.Millisecond)
		}
	}
	return nil
}

func statusOf(ctx context.Context, member e2e.EtcdProcess) (*clientv3.StatusResponse, error) {
	client, err := connect(member)
	if err != nil {
		return nil, err
	}
	defer client.Close()
	return client.Status(ctx, client.Endpoints()[0])
}

func connect(member e2e.EtcdProcess) (*clientv3.Client, error) {
	return clientv3.New(clientv3.Config{Endpoints: member.EndpointsGRPC(), Logger: zap.NewNop()})
}
