//! Runs the harness's `api` workload in the simulation. Its driver has a host of its own, so that it
//! survives crashes, and passes each call to the gRPC services on a member's host.

mod kv_service;

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use jepsen::api::{Call, Checker, Driver, HORIZON, Record};
use jepsen::check::finding::Finding;
use kelson_base::proto::etcdserverpb as pb;
use kelson_server::api::grpc::authn::Authenticator;
use kelson_server::api::grpc::{self, Limits};
use parking_lot::Mutex;
use tokio::sync::mpsc;

use self::kv_service::KvService;
use crate::monitor::Monitor;
use crate::plan::Plan;
use crate::services::Services;

/// Maximum requests per simulated second.
const RATE: u64 = 200;
/// Time limit for each final read-back.
const READ_BACK_MAX: Duration = Duration::from_secs(20);
/// Maximum number of calls queued for a member.
const CALLS_MAX: usize = 64;
/// Interval between snapshots, so that a lagging member usually has to install one.
const SNAPSHOT_INTERVAL: Duration = Duration::from_millis(500);
/// The lowest cost that bcrypt allows.
const BCRYPT_COST: u32 = 4;

/// The state that the driver, the members and the run share.
#[derive(Default)]
pub struct Api {
    /// The call queue of each slot. It closes when the member's process ends.
    queues: BTreeMap<u32, mpsc::Sender<Call>>,
    /// Number of member starts.
    starts: u64,
    /// Set after healing, to end the workload.
    pub is_healed: bool,
    /// The slots of the voters, which the run keeps current after healing.
    pub voters: Vec<u32>,
    /// Numbers of all, successful and indeterminate requests.
    pub counts: [u64; 3],
    /// The steps so far.
    pub history: Vec<Vec<Record>>,
    /// The result, once the driver has finished.
    pub finding: Option<Finding>,
}

/// Runs the workload until the faults are healed, and then reads every voter back.
pub async fn drive(api: Arc<Mutex<Api>>, plan: Arc<Plan>, monitor: Arc<Monitor>) {
    let shared = api.clone();
    let transport = Box::new(move |node, call| drop(shared.lock().queues.get(&node).map(|queue| queue.try_send(call))));
    let mut driver = Driver::new(transport, plan.slots as u32, plan.seed, Checker::new(HORIZON));
    let mut loads = 0;
    while !api.lock().is_healed && driver.checker.failure.is_none() {
        let count = api.lock().starts + monitor.counts().installs;
        if std::mem::replace(&mut loads, count) != count {
            driver.request_read_backs();
        }
        driver.session(RATE).await;
        record(&mut driver, &api, &monitor);
    }
    let mut is_complete = driver.set_restricted(false, READ_BACK_MAX).await;
    for node in 0..plan.slots as u32 {
        let is_voter = || api.lock().voters.contains(&node);
        // A removal may commit during the read-back.
        is_complete &= !is_voter() || driver.verify(node, READ_BACK_MAX).await || !is_voter();
    }
    record(&mut driver, &api, &monitor);
    let mut finding = jepsen::check::api::finding(&driver.checker);
    if !is_complete && driver.checker.failure.is_none() {
        finding.add_anomaly("no-read-back", format!("a voter served no read-back within {READ_BACK_MAX:?}"), []);
    }
    api.lock().finding = Some(finding);
}

/// Moves the driver's history into the trace and the shared state.
fn record(driver: &mut Driver, api: &Mutex<Api>, monitor: &Monitor) {
    for op in jepsen::history::api::operations(&driver.history) {
        monitor.trace.note(format_args!("{op:?}"));
        let [all, ok, indeterminate] = &mut api.lock().counts;
        *all += 1;
        *ok += u64::from(op.reply().is_some());
        *indeterminate += u64::from(op.is_unknown());
    }
    api.lock().history.append(&mut driver.history);
}

/// Serves the driver's calls until the member's process ends.
pub async fn serve(api: Arc<Mutex<Api>>, slot: usize, live: Services, access: Arc<Authenticator>, limits: Limits) {
    let (queue, mut calls) = mpsc::channel(CALLS_MAX);
    api.lock().queues.insert(slot as u32, queue);
    api.lock().starts += 1;
    tokio::spawn(async move {
        // A failed disk ends the loop, and soon the member.
        while live.node.snapshot_now().await.is_ok() {
            tokio::time::sleep(SNAPSHOT_INTERVAL).await;
        }
    });
    let no_snapshots = Arc::new(|| Err("the simulation serves no snapshots".to_owned()));
    let maintenance = grpc::maintenance::Maintenance::new(access.clone(), limits, no_snapshots, None);
    let maintenance = pb::maintenance_server::MaintenanceServer::new(maintenance);
    let auth = pb::auth_server::AuthServer::new(grpc::auth::Auth::new(access.clone(), BCRYPT_COST, limits));
    let cluster = pb::cluster_server::ClusterServer::new(grpc::cluster::Cluster::new(access.clone()));
    let watch = pb::watch_server::WatchServer::new(grpc::watch::WatchService::new(live.hub, Some(access)));
    let kv = pb::kv_server::KvServer::new(KvService(live.kv));
    let lease = pb::lease_server::LeaseServer::from_arc(live.lease);
    while let Some(call) = calls.recv().await {
        match call.method.split('/').next() {
            Some("KV") => tokio::spawn(call.run(kv.clone())),
            Some("Lease") => tokio::spawn(call.run(lease.clone())),
            Some("Watch") => tokio::spawn(call.run(watch.clone())),
            Some("Auth") => tokio::spawn(call.run(auth.clone())),
            Some("Cluster") => tokio::spawn(call.run(cluster.clone())),
            _ => tokio::spawn(call.run(maintenance.clone())),
        };
    }
}
