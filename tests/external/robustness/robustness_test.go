// Package robustness runs the traffic, faults and validators of etcd's robustness tests on three
// members with delayed peer links. See README.md.
package robustness

import (
	"slices"
	"sync"
	"testing"
	"time"

	"github.com/stretchr/testify/assert"
	"github.com/stretchr/testify/require"
	"go.uber.org/zap"
	"go.uber.org/zap/zaptest"

	"go.etcd.io/etcd/tests/v3/framework/e2e"
	"go.etcd.io/etcd/tests/v3/robustness/client"
	"go.etcd.io/etcd/tests/v3/robustness/failpoint"
	"go.etcd.io/etcd/tests/v3/robustness/identity"
	"go.etcd.io/etcd/tests/v3/robustness/model"
	"go.etcd.io/etcd/tests/v3/robustness/report"
	"go.etcd.io/etcd/tests/v3/robustness/traffic"
	"go.etcd.io/etcd/tests/v3/robustness/validate"
)

const (
	peerDelay         = 5 * time.Millisecond
	peerJitter        = 3 * time.Millisecond
	timeAroundFault   = 2 * time.Second
	validationTimeout = 2 * time.Minute
)

var workloads = map[string]traffic.Traffic{
	"puts":       traffic.EtcdPut,
	"leases":     traffic.EtcdPutDeleteLease,
	"kubernetes": traffic.Kubernetes,
}

// The other faults need etcd's compiled-in failpoints, or an etcd 3.6 binary.
var faults = map[string]failpoint.Failpoint{
	"kill":      failpoint.KillFailpoint,
	"blackhole": failpoint.BlackholePeerNetwork,
	"snapshot":  followerSnapshot{failpoint.BlackholeUntilSnapshot},
	"delay":     failpoint.DelayPeerNetwork,
	"drop":      failpoint.DropPeerNetwork,
	"replace":   failpoint.MemberReplace,
}

func TestMain(m *testing.M) {
	e2e.InitFlags()
	m.Run()
}

func TestHistoriesAreValid(t *testing.T) {
	for workloadName, workload := range workloads {
		for faultName, fault := range faults {
			t.Run(workloadName+"-"+faultName, func(t *testing.T) {
				logger := zaptest.NewLogger(t, zaptest.Level(zap.WarnLevel))
				reports := record(t, logger, startCluster(t, logger), workload, fault)
				log, err := reconstructLog(reports)
				require.NoError(t, err)
				config := validate.Config{ExpectRevisionUnique: workload.ExpectUniqueRevision()}
				result := validate.ValidateAndReturnVisualize(logger, config, reports, log, validationTimeout)
				// A validator that did not run has no error either.
				for _, part := range []validate.Result{result.Linearization.Result, result.Watch, result.Serializable} {
					require.Equal(t, validate.Success, part.Status, result.Error())
				}

				t.Logf("validated %d revisions; the next diff is expected", report.OperationsMaxRevision(reports))
				dropRevisionFromWatch(t, reports)
				result = validate.ValidateAndReturnVisualize(zap.NewNop(), config, reports, log, validationTimeout)
				require.Error(t, result.Error(), "the validators accept a watch that has lost a revision")
			})
		}
	}
}

func startCluster(t *testing.T, logger *zap.Logger) *e2e.EtcdProcessCluster {
	e2e.BeforeTest(t)
	config := e2e.NewConfig(
		e2e.WithClusterSize(3),
		e2e.WithIsPeerTLS(true),
		e2e.WithPeerProxy(true),
		e2e.WithSnapshotCount(50),
		e2e.WithSnapshotCatchUpEntries(100),
		e2e.WithWatchProcessNotifyInterval(100*time.Millisecond),
	)
	config.Logger = logger
	cluster, err := e2e.NewEtcdProcessCluster(t.Context(), t, e2e.WithConfig(config))
	require.NoError(t, err)
	t.Cleanup(func() { assert.NoError(t, cluster.Close()) })
	return cluster
}

// delayPeers is repeated after a fault, which may have reset or replaced a member's proxy.
func delayPeers(cluster *e2e.EtcdProcessCluster) {
	for _, member := range cluster.Procs {
		if proxy := member.PeerProxy(); proxy != nil {
			proxy.DelayTx(peerDelay, peerJitter)
			proxy.DelayRx(peerDelay, peerJitter)
		}
	}
}

// record injects one fault under load, and returns the histories of all clients.
func record(
	t *testing.T, logger *zap.Logger, cluster *e2e.EtcdProcessCluster, workload traffic.Traffic, fault failpoint.Failpoint,
) []report.ClientReport {
	ctx, ids, began := t.Context(), identity.NewIDProvider(), time.Now()
	clients, watchers := client.NewSet(ids, began), client.NewSet(ids, began)
	defer clients.Close()
	defer watchers.Close()
	// The upstream minimum of 100 requests a second assumes an idle host and no delay.
	rates := traffic.KeyValueHigh
	rates.MinimalQPS = 20
	profile := traffic.Profile{KeyValue: &rates, Watch: &traffic.WatchDefault, Compaction: &traffic.CompactionDefault}
	require.NoError(t, failpoint.Validate(cluster, fault, profile))
	delayPeers(cluster)

	var group sync.WaitGroup
	injected, lastRevision := make(chan report.FailpointInjection, 1), make(chan int64, 1)
	group.Go(func() {
		defer close(injected)
		time.Sleep(timeAroundFault)
		done, err := failpoint.Inject(ctx, t, logger, cluster, fault, began, ids)
		if assert.NoError(t, err) {
			delayPeers(cluster)
			time.Sleep(timeAroundFault)
			injected <- done.FailpointInjection
		}
	})
	group.Go(func() {
		defer close(lastRevision)
		reports := traffic.SimulateTraffic(ctx, t, logger, cluster, profile, untilRecovered{workload, t, cluster}, injected, clients)
		lastRevision <- report.OperationsMaxRevision(reports)
	})
	assert.NoError(t, client.CollectClusterWatchEvents(ctx, client.CollectClusterWatchEventsParam{
		Lg: logger, Endpoints: cluster.EndpointsGRPC(), MaxRevisionChan: lastRevision, ClientSet: watchers,
	}))
	group.Wait()
	require.NoError(t, client.CheckEndOfTestHashKV(ctx, cluster))
	return slices.Concat(clients.Reports(), watchers.Reports())
}

// dropRevisionFromWatch removes the events of a response that is neither the first nor the last of its watch.
func dropRevisionFromWatch(t *testing.T, reports []report.ClientReport) {
	for _, client := range reports {
		for _, watch := range client.Watch {
			var withEvents []*model.WatchResponse
			for i := range watch.Responses {
				if len(watch.Responses[i].Events) > 0 {
					withEvents = append(withEvents, &watch.Responses[i])
				}
			}
			if len(withEvents) >= 3 {
				withEvents[1].Events = nil
				return
			}
		}
	}
	t.Fatal("no watch has received three responses with events")
}
