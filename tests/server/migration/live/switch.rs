//! A switch fails no call, loses no event, and leaves exactly one side writable.

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering::Relaxed};

use futures_util::{StreamExt, stream};
use kelson_base::proto::v3lockpb::lock_client::LockClient;
use kelson_base::proto::v3lockpb::{LockRequest, UnlockRequest};
use kelson_store::state::freeze;
use pb::auth_client::AuthClient;
use pb::watch_client::WatchClient;
use serde_json::json;
use test_support::authority::Authority;
use test_support::command::run;
use tonic::transport::Endpoint;
use tonic::{Code, Streaming};

use super::*;
use crate::helpers::processes::stderr_of_failure;

/// Skips the ten seconds in which a switch looks for direct clients.
const AT_ONCE: &str = "--allow-direct-clients";

/// Two clusters, and the addresses of a migration that serves their clients.
struct Setup {
    source: Member,
    target: Member,
    url: String,
    state_dir: String,
    scratch: Scratch,
}

impl Setup {
    /// Runs the etcdctl `commands` on the source before its snapshot.
    async fn new(program: &Path, commands: &[&str]) -> Self {
        let scratch = Scratch::new();
        let source = start_source(program, &scratch).await;
        for command in commands {
            stdout_of(
                KELSON,
                &["ctl", "--endpoints", &source.client_url].into_iter().chain(command.split(' ')).collect::<Vec<_>>(),
            );
        }
        let target = start_target(&source, &scratch, &[]).await;
        Self { source, target, url: free_url(), state_dir: scratch.path("state"), scratch }
    }

    fn start(&self, flags: &[&str]) -> Migration {
        let address = self.url.strip_prefix("http://").unwrap();
        let flags = [&["--listen-addr", address, "--state-dir", &self.state_dir, "--fence"], ROOT, flags].concat();
        Migration::start(&self.scratch, &self.source.client_url, &self.target.client_url, &flags)
    }

    async fn serve(&self) -> (Migration, StoreClient) {
        let migration = self.start(&[]);
        migration.wait_for_log("Calls to").await;
        (migration, StoreClient(Endpoint::from_shared(self.url.clone()).unwrap().connect().await.unwrap()))
    }

    fn switch_to(&self, side: &str) -> String {
        stdout_of(KELSON, &[&self.order(side)[..], &[AT_ONCE]].concat())
    }

    fn order<'a>(&'a self, side: &'a str) -> [&'a str; 6] {
        ["migrate", "--state-dir", &self.state_dir, "--switch-to", side, "--hold-timeout=1m"]
    }

    /// Returns true if `--status` calls a switch safe, and its report.
    fn status(&self) -> (bool, String) {
        let output = run(KELSON, &["migrate", "--state-dir", &self.state_dir, "--status"]);
        (output.status.success(), String::from_utf8(output.stdout).unwrap())
    }

    /// Returns the sides that take a write from a client that bypasses the proxy.
    async fn writable_sides(&self) -> Vec<&'static str> {
        let mut sides = Vec::new();
        for (side, member) in [("source", &self.source), ("target", &self.target)] {
            sides.extend(try_put(&member.connect().await, "/direct").await.ok().map(|_| side));
        }
        sides
    }

    async fn freeze_source(&self, owner: u32) {
        let pb::AlarmMember { member_id, alarm } = freeze::alarm(owner);
        let request = pb::AlarmRequest { action: pb::alarm_request::AlarmAction::Activate.into(), member_id, alarm };
        self.source.connect().await.maintenance().alarm(request).await.unwrap();
    }

    fn record_path(&self) -> String {
        format!("{}/switch.json", self.state_dir)
    }
}

async fn watch(
    client: &StoreClient,
    key: &'static str,
    start_revision: i64,
) -> Result<Streaming<pb::WatchResponse>, Status> {
    let create = pb::WatchCreateRequest { key: key.into(), start_revision, ..Default::default() };
    let create = pb::WatchRequest { request_union: Some(pb::watch_request::RequestUnion::CreateRequest(create)) };
    let requests = stream::iter([create]).chain(stream::pending());
    Ok(WatchClient::new(client.0.clone()).watch(requests).await?.into_inner())
}

/// Returns the revisions of the puts of `/counter` until it is deleted. Resumes as etcd's client does.
async fn watch_counter(client: StoreClient) -> Vec<i64> {
    let mut revisions = Vec::new();
    let mut next = 1;
    loop {
        let receive = async {
            let mut responses = watch(&client, "/counter", next).await?;
            loop {
                let response = responses.message().await?.unwrap();
                assert!(!response.canceled, "{response:?}");
                if response.events.is_empty() && !response.created {
                    next = response.header.unwrap().revision + 1;
                }
                for record in response.events.into_iter().filter_map(|event| event.kv) {
                    if record.version() == 0 {
                        return Ok::<_, Status>(());
                    }
                    revisions.push(record.mod_revision());
                    next = record.mod_revision() + 1;
                }
            }
        };
        match receive.await {
            Ok(()) => return revisions,
            Err(status) => assert_eq!(status.code(), Code::Unavailable, "{status}"),
        }
    }
}

async fn write_counter(client: StoreClient, is_done: Arc<AtomicBool>) -> Vec<i64> {
    let mut revisions = Vec::new();
    while !is_done.load(Relaxed) {
        let revision = client.put("/counter", b"", 0).await;
        assert!(client.all_at(0).await.unwrap().header.unwrap().revision >= revision);
        revisions.push(revision);
    }
    revisions
}

#[tokio::test(flavor = "multi_thread", worker_threads = 1)]
async fn switch_there_and_back_fails_no_call_and_loses_no_event() {
    for program in source_programs() {
        let setup = Setup::new(&program, &[]).await;
        let (migration, client) = setup.serve().await;
        let another = || StoreClient(client.0.clone());
        let lock = async |client: StoreClient, lease| {
            grant(&client, lease, 900).await;
            LockClient::new(client.0).lock(LockRequest { name: "/lock".into(), lease }).await.unwrap().into_inner().key
        };
        let held = lock(another(), 1).await;
        let waiter = tokio::spawn(lock(another(), 2));
        until("the waiter's key", || async { key_count(&client).await == 3 }).await;
        let is_done = Arc::new(AtomicBool::new(false));
        let watcher = tokio::spawn(watch_counter(another()));
        let writers = [(); 3].map(|()| tokio::spawn(write_counter(another(), is_done.clone())));

        for side in ["target", "source", "target"] {
            // No forwarded call may be taken for a direct one.
            let summary = stdout_of(KELSON, &setup.order(side));
            assert!(summary.starts_with("Switched") && summary.contains("follows, as the way back"), "{summary}");
            assert_eq!(setup.writable_sides().await, [side]);
        }
        assert!(setup.switch_to("target").starts_with("No switch is needed"));

        is_done.store(true, Relaxed);
        let mut written = Vec::new();
        for writer in writers {
            written.extend(writer.await.unwrap());
        }
        written.sort_unstable();
        client.delete("/counter", "").await;
        assert_eq!(watcher.await.unwrap(), written);
        assert!(!waiter.is_finished());
        LockClient::new(another().0).unlock(UnlockRequest { key: held }).await.unwrap();
        assert_eq!(waiter.await.unwrap(), "/lock/2");
        migration.wait_until_verified(client.put("/last", b"", 0).await).await;
    }
}

/// Opens a keep-alive stream, renews `id` once and leaves the stream idle.
async fn keep_alive(client: &StoreClient, id: i64) -> Streaming<pb::LeaseKeepAliveResponse> {
    let requests = stream::iter([pb::LeaseKeepAliveRequest { id }]).chain(stream::pending());
    client.lease().lease_keep_alive(requests).await.unwrap().into_inner()
}

#[tokio::test(flavor = "multi_thread", worker_threads = 1)]
async fn switch_in_either_direction_is_refused_while_a_client_bypasses_the_proxy() {
    for program in source_programs() {
        let setup = Setup::new(&program, &[]).await;
        let (_migration, client) = setup.serve().await;
        grant(&client, 7, 900).await;
        for (to, old) in [("target", &setup.source), ("source", &setup.target)] {
            let refuses = |evidence: &str| {
                let error = stderr_of_failure(&setup.order(to));
                assert!(error.contains("directly") && error.contains(evidence), "{error}");
            };
            let direct = old.connect().await;
            let idle = (watch(&direct, "/quiet", 0).await.unwrap(), keep_alive(&direct, 7).await);
            refuses("watch streams: 1, keep-alive streams: 1");
            let (is_safe, report) = setup.status();
            assert!(!is_safe && report.contains("not safe: clients still use"), "{report}");
            drop(idle);

            let is_done = Arc::new(AtomicBool::new(false));
            let writer = tokio::spawn(write_counter(direct, is_done.clone()));
            refuses("writes and transactions");
            is_done.store(true, Relaxed);
            writer.await.unwrap();
            setup.switch_to(to);
        }
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 1)]
async fn status_reports_the_way_back_and_no_stream_outlives_its_client() {
    let mut setup = Setup::new(Path::new(KELSON), &[]).await;
    let (migration, client) = setup.serve().await;
    grant(&client, 7, 900).await;
    migration.wait_until_verified(2).await;
    // A stream that the proxy kept open on the member would count as a direct client.
    drop((watch(&client, "/quiet", 0).await.unwrap(), keep_alive(&client, 7).await));
    let (is_safe, report) = setup.status();
    let expected = ["Lag: 0 revisions", "Last comparison: equal at revision 2", "Way back: ready", "target: safe"];
    assert!(is_safe && expected.iter().all(|part| report.contains(part)), "{report}");

    setup.switch_to("target");
    setup.source.kill();
    let (is_safe, report) = setup.status();
    assert!(!is_safe && report.contains("Way back: not ready") && report.contains("source: not safe"), "{report}");
}

/// Without the notification, the client would resume at a compacted revision and list again.
#[tokio::test]
async fn quiet_watch_learns_the_revision_before_it_ends() {
    let setup = Setup::new(Path::new(KELSON), &[]).await;
    let (_migration, client) = setup.serve().await;
    // A busy machine can delay the notification beyond the proxy's wait for it.
    for side in ["target", "source"].repeat(5) {
        let mut responses = watch(&client, "/quiet", 0).await.unwrap();
        assert!(responses.message().await.unwrap().unwrap().created);
        let last = client.put("/other", b"", 0).await;
        setup.switch_to(side);
        if let Ok(progress) = responses.message().await {
            assert_eq!(progress.unwrap().header.unwrap().revision, last);
            assert_eq!(responses.message().await.unwrap_err().code(), Code::Unavailable);
            return;
        }
    }
    panic!("no switch sent a progress notification");
}

#[tokio::test]
async fn restart_at_any_step_leaves_one_writable_side() {
    for program in source_programs() {
        let setup = Setup::new(&program, &[]).await;
        drop(setup.serve().await);
        let write_record = |active: &Member, standby: &Member, is_opening: bool, owner: u32| {
            let record = json!({
                "format": 1, "active": [active.client_url], "standby": [standby.client_url], "is_opening": is_opening, "freezes": [owner],
            });
            fs::write(setup.record_path(), record.to_string()).unwrap();
        };

        // The process was killed after the freeze.
        write_record(&setup.source, &setup.target, false, 7);
        setup.freeze_source(7).await;
        let (migration, client) = setup.serve().await;
        assert_eq!(setup.writable_sides().await, ["source"]);
        // Its request to freeze arrives only after the restart.
        setup.freeze_source(7).await;
        until("the late freeze is lifted", || async { try_put(&client, "/late").await.is_ok() }).await;
        migration.wait_until_verified(client.put("/last", b"", 0).await).await;
        drop(migration);

        // An old copy of the record must not lift the freeze of a later switch.
        setup.freeze_source(9).await;
        assert!(setup.start(&[]).failure().await.contains("may lack the latest writes"));

        // The process was killed after the decision, and then again after each later step.
        for is_opening in [true, true, false] {
            write_record(&setup.target, &setup.source, is_opening, 9);
            let (migration, client) = setup.serve().await;
            assert_eq!(setup.writable_sides().await, ["target"]);
            migration.wait_until_verified(client.put("/after", b"", 0).await).await;
            assert_eq!(setup.writable_sides().await, ["target"]);
        }

        fs::remove_file(setup.record_path()).unwrap();
        assert!(setup.start(&[]).failure().await.contains("may lack the latest writes"));
    }
}

#[tokio::test]
async fn failed_switch_stays_on_the_source() {
    let mut setup = Setup::new(Path::new(KELSON), &[]).await;
    let (_migration, client) = setup.serve().await;
    let order = ["migrate", "--state-dir", &setup.state_dir, "--switch-to", "target", AT_ONCE];
    let error = stderr_of_failure(&[&order[..], &["--hold-timeout=1ns"]].concat());
    assert!(error.contains("--hold-timeout of 1ns passed"), "{error}");
    until("an open source", || async { setup.writable_sides().await == ["source"] }).await;

    AuthClient::new(client.0.clone()).role_add(pb::AuthRoleAddRequest { name: "late".into() }).await.unwrap();
    assert!(stderr_of_failure(&order).contains("role late exists only on the source"));
    setup.target.kill();
    assert!(stderr_of_failure(&order).contains("did not switch"));
    client.put("/still", b"served", 0).await;
}

#[tokio::test]
async fn new_state_directory_serves_the_side_that_takes_writes() {
    let mut setup = Setup::new(Path::new(KELSON), &[]).await;
    setup.freeze_source(7).await;
    std::mem::swap(&mut setup.source, &mut setup.target);
    let (migration, client) = setup.serve().await;
    client.put("/served", b"", 0).await;
    migration.wait_for_log("was frozen by an earlier migration").await;
    assert_eq!(migration.metric("diverged").await, Some(1));
    assert_eq!(setup.writable_sides().await, ["source"]);
}

const USERS: [&str; 3] = ["user add root:secret", "user grant-role root root", "auth enable"];

#[tokio::test]
async fn clients_with_passwords_log_in_again_after_a_switch() {
    for program in source_programs() {
        let setup = Setup::new(&program, &USERS).await;
        let (migration, client) = setup.serve().await;
        let log_in = async || {
            let login = pb::AuthenticateRequest { name: "root".into(), password: "secret".into() };
            AuthClient::new(client.0.clone()).authenticate(login).await.unwrap().into_inner().token
        };
        let put = async |token: &str| {
            let mut request = tonic::Request::new(pb::PutRequest { key: "/k".into(), ..Default::default() });
            request.metadata_mut().insert("token", token.parse().unwrap());
            client.kv().put(request).await.map(drop).map_err(|status| status.code())
        };
        // etcd would wait for ever for this token's index.
        assert_eq!(put("other.999999999").await, Err(Code::Unauthenticated));
        let token = log_in().await;
        assert_eq!(put(&token).await, Ok(()));
        setup.switch_to("target");
        assert_eq!(put(&token).await, Err(Code::Unauthenticated));
        assert_eq!(put(&log_in().await).await, Ok(()));
        assert!(try_put(&client, "/anonymous").await.is_err());
        let error = stderr_of_failure(
            &[&["ctl", "--endpoints", &setup.source.client_url, "put", "/direct", "1"], ROOT].concat(),
        );
        assert!(error.contains("corrupt cluster") || error.contains("read-only replica"), "{error}");
        assert!(!migration.log().contains("is a pipe"));
    }
}

#[tokio::test]
async fn users_named_by_certificates_are_refused_before_anything_changes() {
    let setup = Setup::new(Path::new(KELSON), &[&["user add tenant --no-password"], &USERS[..]].concat()).await;
    let (cert, key) = Authority::new("ca").issue("proxy", &["127.0.0.1"]).write(setup.scratch.0.path(), "proxy");
    let cert = cert.to_str().unwrap();
    let key = key.to_str().unwrap();
    let upstream = ["--cert", cert, "--key", key];
    assert!(setup.start(&upstream).failure().await.contains("--trusted-ca-file"));
    let listener = ["--cert-file", cert, "--key-file", key, "--trusted-ca-file", cert];
    let log = setup.start(&[&upstream[..], &listener].concat()).failure().await;
    assert!(log.contains("user tenant has no password"), "{log}");
    stdout_of(KELSON, &[&["ctl", "--endpoints", &setup.target.client_url, "put", "/not", "a replica"], ROOT].concat());
}
