//! `kelson migrate`: replicates a running cluster into a data directory on which a kelson member
//! can later start.
//!
//! This module is an ordinary client of the source cluster. It downloads a snapshot, watches all
//! keys, and polls for the state that watches do not report: leases, users and roles. [`Standby`]
//! writes the data directory. With `--to`, the target is a running cluster instead; see `replay`.

mod fence;
mod metrics;
mod replay;
mod users;

use std::collections::{BTreeMap, BTreeSet};
use std::convert::Infallible;
use std::io::{self, Write};
use std::path::Path;
use std::time::Duration;

use futures_util::future::try_join_all;
use futures_util::{FutureExt, StreamExt, stream};
use kelson::internal::backup::timestamp;
use kelson::internal::base::clock::Clock;
use kelson::internal::base::task;
use kelson::internal::bootstrap;
use kelson::internal::offline::standby::{SourceProgress, Standby};
use kelson::internal::state::Store;
use kelson::internal::state::auth::{Auth, ROOT};
use kelson::proto::{etcdserverpb as pb, mvccpb};
use pb::auth_client::AuthClient;
use pb::kv_client::KvClient;
use pb::lease_client::LeaseClient;
use pb::maintenance_client::MaintenanceClient;
use pb::watch_client::WatchClient;
use pb::watch_request::RequestUnion;
use tokio::sync::oneshot;
use tonic::{Code, Request, Status, Streaming};

use crate::args::{Command, CommandError, Flag, Matches, option, switch};
use crate::client::session::{self, Session, Source};
use crate::common::{KEY_FILE, KMS};

/// The `migrate` command.
pub const COMMAND: Command = Command {
    name: "migrate",
    usage: "--from URLS --data-dir DIR\n--from URL --to URL",
    long: "Migrates a running etcd or kelson cluster into a kelson data directory while the cluster keeps
serving. The command copies a snapshot and then replicates every write, preserving revisions,
versions and leases. It runs until stopped and resumes when restarted. No member can start on the
directory before the migration is finished:

  1. Replicate and report the lag:
       kelson migrate --from URL --data-dir DIR
  2. Stop that command. Stop all clients that write to the source, or add --fence in step 3.
  3. Copy the remaining writes, compare hashes and exit:
       kelson migrate --from URL --data-dir DIR --finish
  4. Start kelson and point the clients at it:
       kelson --data-dir DIR

To keep a standby copy at another site, use --standby, which waits out any outage of the source.
Progress is written to DIR/standby.prom and served to Prometheus with --listen-metrics-urls. If the
source is lost, stop the command and run it with --finish --without-source. This finishes with the
data received so far and reports what was lost.

To migrate into a running kelson or etcd cluster, for example to roll back, restore a snapshot of
the source on each target member, start them, and allow no other writes to the target. --to then
replays the changes since the snapshot, preserving revisions, versions and leases. It keeps no
local state and can be stopped at any time, but not for longer than the shortest lease TTL. Changes
to users and roles are not copied: --finish compares them, including password hashes, and lists the
differences. If users exist, the comparison downloads a snapshot of each cluster to TMPDIR.

The TLS and authentication flags are those of etcdctl and can be set through its environment
variables. If authentication is enabled, connect as root. Password changes made during the
migration cannot be detected on etcd 3.4. Add further members with `etcdctl member add`.",
    example: "  kelson migrate --from http://10.0.0.1:2379 --data-dir /var/lib/kelson
  kelson migrate --from http://10.0.0.1:2379 --data-dir /var/lib/kelson --finish --fence --user root:secret
  kelson migrate --from http://10.0.0.1:2379,http://10.0.0.2:2379 --data-dir /var/lib/kelson --standby
  kelson migrate --data-dir /var/lib/kelson --finish --without-source
  kelson migrate --from http://10.0.0.1:2379 --to http://10.0.0.9:2379",
    flags: FLAGS,
    persistent_flags: session::FLAGS_WITHOUT_ENDPOINTS,
    run_blocking: Some(run),
    ..Command::EMPTY
};

const FLAGS: &[Flag] = &[
    option("from", "URLS", "Client URLs of the source cluster. If one fails, the next is tried."),
    option("to", "URL", "Client URL of a running target cluster, used instead of --data-dir."),
    option("data-dir", "DIR", "Data directory to create or resume. Default: NAME.etcd"),
    option("wal-dir", "DIR", "WAL directory, if it should be outside the data directory."),
    option("name", "NAME", "Name of the new member. Default: default"),
    option("initial-advertise-peer-urls", "URLS", "Peer URLs of the new member. Default: http://localhost:2380"),
    option(
        "initial-cluster-token",
        "TEXT",
        "Token from which the cluster and member IDs are derived. Default: etcd-cluster",
    ),
    switch("standby", "Keep retrying until stopped, even if the source is unreachable at startup."),
    option("listen-metrics-urls", "URL", "URL on which to serve progress metrics, such as http://127.0.0.1:2381"),
    switch("finish", "Exit once writes to the source have stopped and all data is copied."),
    switch(
        "fence",
        "With --finish, for a source without users: once caught up, create the --user account on the source and \
         enable authentication, which locks out all other clients.",
    ),
    switch("copy-passwords", "With --to and --finish: give the target the source's password hashes where they differ."),
    switch("without-source", "With --finish: the source is lost; finish with the data received so far."),
    KEY_FILE,
    KMS,
];

const FENCE_NEEDS_USER: &str = "--fence requires --user NAME:PASSWORD, the account that can remove the fence";
const ENV_PREFIX: &str = "ETCDCTL_";
/// Delay before reconnecting after a failed request.
const RETRY_DELAY: Duration = Duration::from_secs(1);
/// Interval between updates of the progress file.
const PROGRESS_FILE_INTERVAL: Duration = Duration::from_secs(1);
/// Interval between polls of the source's revision.
const POLL_INTERVAL: Duration = Duration::from_millis(500);
/// Interval between progress reports on stderr. Leases are synchronized at the same interval.
const REPORT_INTERVAL: Duration = Duration::from_secs(10);
/// Interval between hash comparisons, which also drop the history that the source has compacted. It
/// is long because hashing is expensive for the source.
const HASH_INTERVAL: Duration = Duration::from_secs(600);
/// Bytes of keys and values after which watch events are committed, even if more are ready.
const BATCH_BYTES_MAX: usize = 4 << 20;
/// Page size of a key-by-key comparison.
const RANGE_PAGE_KEYS: i64 = 1000;
/// Maximum number of leases queried, renewed or granted concurrently.
const LEASE_BATCH_MAX: usize = 1000;
/// TTL given to a lease that has already expired on the source. The deletion of its keys follows in
/// the watch.
const EXPIRED_LEASE_TTL_SECONDS: i64 = 60;
/// The revision that means "latest" in a request.
const LATEST_REVISION: i64 = 0;

fn run(matches: &Matches) -> Result<String, CommandError> {
    let flags = [FLAGS, session::FLAGS_WITHOUT_ENDPOINTS].concat();
    let matches = &matches.with_environment(ENV_PREFIX, &flags, std::env::vars_os()).map_err(CommandError::Usage)?;
    matches.reject_args_after(0).map_err(CommandError::Usage)?;
    let is_on = |name| matches.try_is_on(name).map_err(CommandError::Usage);
    let (should_finish, is_standby) = (is_on("finish")?, is_on("standby")?);
    let (is_fencing, without_source) = (is_on("fence")?, is_on("without-source")?);
    if !should_finish && (is_fencing || without_source) {
        return Err(CommandError::usage("--fence and --without-source require --finish"));
    }
    if should_finish && is_standby {
        return Err(CommandError::usage("--standby and --finish are mutually exclusive"));
    }
    let copies_passwords = is_on("copy-passwords")?;
    if copies_passwords && !(should_finish && matches.value("to").is_some()) {
        return Err(CommandError::usage("--copy-passwords needs --to and --finish"));
    }
    if let Some(to) = matches.value("to") {
        if without_source || is_standby || matches.value("data-dir").is_some() {
            let reason = "--to cannot be combined with --data-dir, --without-source or --standby";
            return Err(CommandError::usage(reason));
        }
        let from = matches.value("from").ok_or_else(|| CommandError::usage("missing required flag --from"))?;
        let (from, to) = (Source::new(matches, from)?, Source::new(matches, to)?);
        let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build();
        let runtime = runtime.map_err(|error| format!("cannot start the runtime: {error}"))?;
        let fence =
            is_fencing.then(|| from.credentials().ok_or_else(|| CommandError::usage(FENCE_NEEDS_USER))).transpose()?;
        return runtime
            .block_on(replay::follow(&from, &to, should_finish, fence, copies_passwords))
            .map_err(CommandError::Failed);
    }
    let config = crate::snapshot::config(matches).map_err(CommandError::Usage)?;
    let dir = config.data_dir.clone().unwrap_or_default();
    let sources = match (matches.value("from"), without_source) {
        (Some(from), false) => Source::for_endpoints(matches, from)?,
        (None, true) => Vec::new(),
        (None, false) => return Err(CommandError::usage("missing required flag --from")),
        (Some(_), true) => return Err(CommandError::usage("--without-source and --from are mutually exclusive")),
    };
    let fence = match (sources.first(), is_fencing) {
        (Some(source), true) => Some(source.credentials().ok_or_else(|| CommandError::usage(FENCE_NEEDS_USER))?),
        _ => None,
    };
    let mut standby = Standby::open(&config).map_err(|error| error.to_string())?;
    let Some(source) = sources.first() else {
        let lost = describe_lost_writes(&standby);
        standby.bump_revision(1_000_000_000).map_err(|error| error.to_string())?;
        return Ok(finish(standby, &dir, "bumped, and not compared with the source")? + &lost);
    };
    let runtime = spawn_io_runtime().map_err(|error| format!("cannot start the runtime: {error}"))?;
    if let Some(url) = matches.value("listen-metrics-urls") {
        let listener = runtime.block_on(metrics::listen(url))?;
        drop(task::spawn_on(&runtime, metrics::serve(listener, standby.progress_path())));
    }
    let clock = Clock::system();
    let mut migration = Migration {
        sources: &sources,
        source,
        standby,
        should_finish,
        is_standby,
        fence,
        has_fenced: false,
        has_started: false,
        has_caught_up: false,
        reported_at: None,
        warned_at: None,
        progress_saved_at: None,
        hashed_at: None,
        clock,
    };
    let hash = runtime.block_on(migration.run())?;
    let summary = finish(migration.standby, &dir, &format!("hash {hash} matches the source"))?;
    Ok(match migration.fence {
        None => summary,
        Some((name, _)) => summary + &fence::removal_hint(migration.source, name),
    })
}

/// Starts a runtime on its own thread, so that connections are served while the calling thread
/// writes and hashes.
fn spawn_io_runtime() -> io::Result<tokio::runtime::Handle> {
    let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build()?;
    let handle = runtime.handle().clone();
    let run = move || runtime.block_on(std::future::pending::<()>());
    std::thread::Builder::new().name("connections".to_owned()).spawn(run)?;
    Ok(handle)
}

fn finish(standby: Standby, dir: &Path, detail: &str) -> Result<String, String> {
    let revision = standby.finish().map_err(|error| error.to_string())?;
    Ok(format!(
        "Everything up to revision {revision} is in {} ({detail}). Start kelson on this directory.\n",
        dir.display()
    ))
}

/// Describes the writes that the lost source had, or may have had, beyond the standby's revision.
fn describe_lost_writes(standby: &Standby) -> String {
    let Some(last_contact) = standby.load_progress() else { return String::new() };
    let (next, time) =
        (standby.state().map_or(0, Store::revision) + 1, timestamp::format(last_contact.unix_seconds * 1000));
    let after = format!("any writes to the source after the last contact at {time}");
    match last_contact.revision >= next {
        true => format!("LOST: revisions {next} to {}, and {after}\n", last_contact.revision),
        false => format!("Lost: {after}\n"),
    }
}

struct Migration<'a> {
    sources: &'a [Source],
    /// The entry of `sources` currently in use.
    source: &'a Source,
    standby: Standby,
    should_finish: bool,
    /// True to keep retrying a source that has never responded.
    is_standby: bool,
    /// With `--fence`, the name and password of the only user that the source will accept.
    fence: Option<(&'a str, &'a str)>,
    /// True once this run has fenced the source. Tracked here because etcd 3.4 does not report its
    /// authentication status.
    has_fenced: bool,
    has_started: bool,
    /// True once a lag of zero has been reported.
    has_caught_up: bool,
    /// Time of the last progress report.
    reported_at: Option<Duration>,
    /// Time of the last warning about an unreachable source. Cleared on reconnection.
    warned_at: Option<Duration>,
    /// Time of the last update of the progress file.
    progress_saved_at: Option<Duration>,
    /// Time of the last hash comparison.
    hashed_at: Option<Duration>,
    clock: Clock,
}

/// The reason why a replication session stopped early.
enum Interruption {
    /// The source is unreachable or rejected a request.
    Source(String),
    /// A watch cannot bring the local state up to date, so a new snapshot is needed.
    NeedsSnapshot(String),
    /// The source has just been fenced, so the session must log in again.
    Fenced,
    /// An error that a retry cannot fix.
    Fatal(String),
}

impl From<bootstrap::Error> for Interruption {
    fn from(error: bootstrap::Error) -> Self {
        Self::Fatal(error.to_string())
    }
}

impl From<fence::AuthError> for Interruption {
    fn from(error: fence::AuthError) -> Self {
        match error {
            fence::AuthError::Source(reason) => Self::Source(reason),
            fence::AuthError::Fatal(reason) => Self::Fatal(reason),
        }
    }
}

/// A cluster's ID and current revision.
struct Position {
    cluster_id: u64,
    revision: i64,
}

impl Migration<'_> {
    /// Replicates the source, reconnecting after failures. With `--finish`, returns the verified
    /// hash once all data is copied; otherwise returns only on an error.
    async fn run(&mut self) -> Result<u32, String> {
        let mut needs_snapshot = self.standby.state().is_none();
        loop {
            match self.follow(needs_snapshot).await {
                Ok(hash) => return Ok(hash),
                Err(Interruption::Fatal(reason)) => return Err(reason),
                Err(Interruption::Source(reason)) => {
                    // The source may never return, so make everything received so far durable.
                    self.standby.commit().map_err(|error| error.to_string())?;
                    let was_last = self.rotate_source();
                    // Fail fast if no endpoint has ever worked, so that the operator sees the
                    // error.
                    if was_last && !self.has_started && !self.is_standby {
                        return Err(reason);
                    }
                    if self.is_due(self.warned_at, REPORT_INTERVAL) {
                        self.warned_at = Some(self.clock.now());
                        report(&format!("{reason}; retrying"));
                    }
                    tokio::time::sleep(RETRY_DELAY).await;
                    needs_snapshot = self.standby.state().is_none();
                }
                Err(Interruption::NeedsSnapshot(reason)) => {
                    report(&format!("{reason}; restarting from a new snapshot"));
                    needs_snapshot = true;
                }
                Err(Interruption::Fenced) => needs_snapshot = false,
            }
        }
    }

    /// Switches to the next endpoint. Returns true if the list wrapped around.
    fn rotate_source(&mut self) -> bool {
        let index =
            self.sources.iter().position(|source| std::ptr::eq(source, self.source)).map_or(0, |index| index + 1);
        let next = self.sources.get(index);
        self.source = next.unwrap_or(&self.sources[0]);
        next.is_none()
    }

    fn is_due(&self, last: Option<Duration>, interval: Duration) -> bool {
        last.is_none_or(|last| self.clock.now() >= last + interval)
    }

    async fn follow(&mut self, needs_snapshot: bool) -> Result<u32, Interruption> {
        let session = self.source.log_in().await.map_err(Interruption::Source)?;
        let position = self.fetch_position(&session).await?;
        if let Some(expected_id) = self.standby.source().filter(|expected_id| *expected_id != position.cluster_id) {
            return Err(Interruption::Fatal(format!(
                "{} belongs to cluster {:x}, and the directory follows cluster {expected_id:x}: \
                 choose a new --data-dir",
                self.source.endpoint, position.cluster_id
            )));
        }
        if needs_snapshot {
            self.source
                .save(&*self.standby.snapshot_disk(), &self.standby.snapshot_path())
                .await
                .map_err(Interruption::Source)?;
            self.standby.install_snapshot(position.cluster_id)?;
        }
        // Start at a revision that the standby already has. The overlap exposes a source that has
        // been rolled back.
        let result = watch_all(&session, self.revision()).await;
        let (mut watch, _watch_guard) =
            result.map_err(|status| Interruption::Source(self.source.describe_error(&status)))?;
        (self.has_started, self.warned_at) = (true, None);
        let mut poll_timer = tokio::time::interval(POLL_INTERVAL);
        poll_timer.set_missed_tick_behavior(tokio::time::MissedTickBehavior::Delay);
        loop {
            tokio::select! {
                response = watch.next() => self.apply_watch_responses(response, &mut watch, &session).await?,
                _ = poll_timer.tick() => if let Some(hash) = self.poll_source(&session).await? {
                    return Ok(hash);
                },
            }
        }
    }

    /// Applies the watch response `first` and any others that are ready, then commits them as one
    /// batch.
    async fn apply_watch_responses(
        &mut self,
        first: Option<Result<pb::WatchResponse, Status>>,
        watch: &mut Streaming<pb::WatchResponse>,
        session: &Session,
    ) -> Result<(), Interruption> {
        let (mut next, mut batch_bytes) = (Some(first), 0);
        while let Some(response) = next {
            let Some(response) = response else { return Err(self.source_error("the watch stream was closed")) };
            let response = response.map_err(|status| Interruption::Source(self.source.describe_error(&status)))?;
            if response.canceled && response.compact_revision > 0 {
                let (local, remote) = (self.revision(), response.compact_revision);
                return Err(Interruption::NeedsSnapshot(format!(
                    "the source is compacted at revision {remote}, past the local revision {local}"
                )));
            }
            if response.canceled {
                return Err(self.source_error(&response.cancel_reason));
            }
            let mut known = response.events;
            let local = self.revision();
            let is_known = |event: &mvccpb::Event| event.kv.as_ref().is_some_and(|kv| kv.mod_revision() <= local);
            let events = known.split_off(known.partition_point(is_known));
            self.verify_overlap(&known)?;
            for id in self.standby.missing_leases(&events) {
                let ttl = self.granted_ttl(session, id).await?.unwrap_or(EXPIRED_LEASE_TTL_SECONDS);
                self.standby.grant(id, ttl)?;
            }
            batch_bytes +=
                events.iter().filter_map(|event| event.kv.as_ref()).map(|kv| kv.as_bytes().len()).sum::<usize>();
            self.standby.apply_events(events)?;
            next = if batch_bytes < BATCH_BYTES_MAX { watch.next().now_or_never() } else { None };
        }
        Ok(self.standby.commit()?)
    }

    /// Checks that events at already applied revisions match the local history.
    fn verify_overlap(&self, events: &[mvccpb::Event]) -> Result<(), Interruption> {
        let Some(view) = self.standby.state().map(Store::view) else { return Ok(()) };
        for (event, remote) in events.iter().filter_map(|event| Some((event, event.kv.as_ref()?))) {
            let (key, revision) = (bytes::Bytes::copy_from_slice(remote.key()), remote.mod_revision());
            let local = view.range(&pb::RangeRequest { key, revision, ..Default::default() });
            let local = local.map_err(|error| Interruption::Fatal(error.to_string()))?.kvs;
            let is_put = event.r#type() == mvccpb::event::EventType::Put;
            if local.first() != Some(remote).filter(|_| is_put) {
                return Err(Interruption::Fatal(format!(
                    "{} differs from the local copy at revision {revision}: it was restored from a backup; choose \
                     a new --data-dir",
                    self.source.endpoint
                )));
            }
        }
        Ok(())
    }

    /// Polls the state that the watch does not report: the source's revision, leases, users and
    /// hash. Returns the final hash when the migration is complete.
    async fn poll_source(&mut self, session: &Session) -> Result<Option<u32>, Interruption> {
        let remote = self.fetch_position(session).await?.revision;
        let is_fenced = self.check_auth(session).await? || self.has_fenced;
        let (should_report, should_hash) =
            (self.is_due(self.reported_at, REPORT_INTERVAL), self.is_due(self.hashed_at, HASH_INTERVAL));
        let lag = remote - self.revision();
        if lag < 0 {
            let (local, endpoint) = (self.revision(), &self.source.endpoint);
            return Err(Interruption::Fatal(format!(
                "{endpoint} is at revision {remote}, below the local revision {local}: it is a different cluster \
                 or was restored; choose a new --data-dir"
            )));
        }
        if self.is_due(self.progress_saved_at, PROGRESS_FILE_INTERVAL) {
            self.progress_saved_at = Some(self.clock.now());
            let last_contact = SourceProgress { revision: remote, unix_seconds: self.clock.unix_millis() / 1000 };
            self.standby
                .save_progress(last_contact)
                .map_err(|error| Interruption::Fatal(format!("cannot write the progress file: {error}")))?;
        }
        let should_report = should_report || lag == 0 && !self.has_caught_up;
        if should_report {
            self.has_caught_up |= lag == 0;
            self.reported_at = Some(self.clock.now());
            report(&format!("revision {}, {lag} behind {}", self.revision(), self.source.endpoint));
            self.sync_leases(session, false).await?;
        }
        if !self.should_finish {
            if should_hash {
                self.sync_leases(session, true).await?;
                self.compare_hashes(session, self.revision()).await?;
                self.hashed_at = Some(self.clock.now());
            }
            return Ok(None);
        }
        if let Some(user @ (name, _)) = self.fence.filter(|_| !is_fenced && lag <= fence::LAG_REVISIONS_MAX) {
            let had_auth = self.standby.state().is_some_and(|store| store.auth().load().is_enabled());
            self.has_fenced = fence::enable(self.source, session, user, had_auth).await?;
            if self.has_fenced {
                return Err(Interruption::Fenced);
            }
            // Clients may be writing as this user, so wait for the writes to stop.
            self.fence = None;
            report(&format!("{} already accepts only user {name}, and so will the new member", self.source.endpoint));
        }
        if is_fenced {
            fence::freeze(self.source, session).await?;
        }
        if lag > 0 {
            return Ok(None);
        }
        self.sync_leases(session, true).await?;
        let Some(hash) = self.compare_hashes(session, LATEST_REVISION).await? else { return Ok(None) };
        if self.fetch_position(session).await?.revision == self.revision() {
            return Ok(Some(hash));
        }
        if should_report {
            report("the source is still receiving writes: stop the clients, or add --fence");
        }
        Ok(None)
    }

    /// Checks that the source's users and roles are unchanged. Returns true if the source is
    /// fenced.
    ///
    /// A change requires a new snapshot, because watches do not report users or roles and the Auth
    /// API does not return passwords.
    async fn check_auth(&self, session: &Session) -> Result<bool, Interruption> {
        let result =
            AuthClient::new(session.channel.clone()).auth_status(session.request(pb::AuthStatusRequest {})).await;
        let remote = match result {
            // etcd 3.4 has no `AuthStatus`.
            Err(status) if status.code() == Code::Unimplemented => None,
            result => Some(self.check_response(result)?),
        };
        let Some(store) = self.standby.state() else { return Ok(false) };
        let local = store.auth().load();
        let is_enabled = match &remote {
            Some(remote) => Some(remote.enabled),
            // A login yields a token only if authentication is enabled.
            None => self.source.credentials().map(|_| session.token.is_some()),
        };
        if let Some((name, _)) = self.fence.filter(|_| is_enabled == Some(true) && !local.is_enabled()) {
            // Another client may have added users since the snapshot.
            fence::require_sole_user(self.source, session, name).await?;
            return Ok(true);
        }
        let is_same = match remote {
            Some(remote) => remote.auth_revision == local.revision(),
            None if self.should_finish || self.is_due(self.reported_at, REPORT_INTERVAL) => {
                self.auth_matches(session, &local).await?
            }
            None => true,
        };
        match is_same && is_enabled.is_none_or(|is_enabled| is_enabled == local.is_enabled()) {
            true => Ok(false),
            false => Err(Interruption::NeedsSnapshot("users or roles have changed on the source".to_owned())),
        }
    }

    /// Returns true if the source's users and roles equal `local`, ignoring passwords. Used for
    /// sources that do not report an auth revision.
    async fn auth_matches(&self, session: &Session, local: &Auth) -> Result<bool, Interruption> {
        let mut client = AuthClient::new(session.channel.clone());
        let mut users = self.check_response(client.user_list(session.request(pb::AuthUserListRequest {})).await)?.users;
        let mut roles = self.check_response(client.role_list(session.request(pb::AuthRoleListRequest {})).await)?.roles;
        users.sort();
        roles.sort();
        if !local.users().eq(&users) || !local.roles().eq(&roles) {
            return Ok(false);
        }
        for name in users {
            let request = session.request(pb::AuthUserGetRequest { name: name.clone() });
            let mut roles = self.check_response(client.user_get(request).await)?.roles;
            roles.sort();
            if local.user(&name).is_none_or(|user| user.roles() != roles) {
                return Ok(false);
            }
        }
        // The root role permits everything, regardless of its grants.
        for role in roles.into_iter().filter(|role| role != ROOT) {
            let request = session.request(pb::AuthRoleGetRequest { role: role.clone() });
            if local.role(&role) != Some(self.check_response(client.role_get(request).await)?.perm) {
                return Ok(false);
            }
        }
        Ok(true)
    }

    /// Grants and revokes local leases to match the source.
    ///
    /// A revoked ID can be granted again with a different TTL. With `recheck_all`, the TTLs of
    /// leases that already exist locally are therefore fetched too.
    async fn sync_leases(&mut self, session: &Session, recheck_all: bool) -> Result<(), Interruption> {
        let mut client = LeaseClient::new(session.channel.clone());
        let result = client.lease_leases(session.request(pb::LeaseLeasesRequest {})).await;
        let remote: BTreeSet<i64> = self.check_response(result)?.leases.iter().map(|lease| lease.id).collect();
        let exists_locally = |id: i64| self.standby.state().is_some_and(|store| store.lease_ttl(id).is_some());
        let unknown: Vec<i64> = remote.iter().copied().filter(|&id| recheck_all || !exists_locally(id)).collect();
        let mut ttls = BTreeMap::new();
        for ids in unknown.chunks(LEASE_BATCH_MAX) {
            let granted_ttls = try_join_all(ids.iter().map(|&id| self.granted_ttl(session, id))).await?;
            ttls.extend(ids.iter().zip(granted_ttls).filter_map(|(&id, ttl)| Some((id, ttl?))));
        }
        self.standby.sync_lease_ttls(&ttls)?;
        self.standby.retain_leases(&remote)?;
        Ok(self.standby.commit()?)
    }

    /// Compares the local hash at `revision` with the source's, and drops the history that the
    /// source has compacted. Returns `None` if the hashes are not comparable right now.
    async fn compare_hashes(&mut self, session: &Session, revision: i64) -> Result<Option<u32>, Interruption> {
        let mut client = MaintenanceClient::new(session.channel.clone());
        let remote = match client.hash_kv(session.request(pb::HashKvRequest { revision })).await {
            // The watch reports the compaction if it affects replication.
            Err(status) if status.message().contains("revision has been compacted") => return Ok(None),
            response => self.check_response(response)?,
        };
        // Older etcd releases hash the latest revision without setting `hash_revision`.
        let latest = remote.header.as_ref().map_or(0, |header| header.revision);
        let hashed_revision =
            [revision, remote.hash_revision, latest].into_iter().find(|&revision| revision != LATEST_REVISION);
        let is_latest = revision == LATEST_REVISION;
        let revision = hashed_revision.unwrap_or_default();
        // A client may have written in the meantime. Also, for the revision at which it was
        // compacted, etcd returns a hash from before the compaction.
        if revision != self.revision() || !is_latest && remote.compact_revision == revision {
            return Ok(None);
        }
        let local = self.standby.compact_and_hash(remote.compact_revision, revision)?;
        self.standby.commit()?;
        if (local.hash, local.compact_revision) == (remote.hash, remote.compact_revision) {
            return Ok(Some(local.hash));
        }
        // etcd computed this hash before it compacted.
        if local.compact_revision == revision && remote.compact_revision < revision {
            self.compare_keys(session, revision).await?;
            return Ok(Some(local.hash));
        }
        Err(Interruption::Fatal(format!(
            "hash mismatch at revision {revision}: source {} (compacted at {}), local {} (compacted at {}); start \
             over with an empty --data-dir",
            remote.hash, remote.compact_revision, local.hash, local.compact_revision
        )))
    }

    /// Compares every key at `revision`. At the compaction revision this check is complete, because
    /// no older history remains.
    async fn compare_keys(&self, session: &Session, revision: i64) -> Result<(), Interruption> {
        let Some(view) = self.standby.state().map(Store::view) else { return Ok(()) };
        let mut client = KvClient::new(session.channel.clone()).max_decoding_message_size(usize::MAX);
        let all = || bytes::Bytes::from_static(&[0]);
        let mut range =
            pb::RangeRequest { key: all(), range_end: all(), revision, limit: RANGE_PAGE_KEYS, ..Default::default() };
        loop {
            let remote = self.check_response(client.range(session.request(range.clone())).await)?;
            let local = view.range(&range).map_err(|error| Interruption::Fatal(error.to_string()))?;
            if (&remote.kvs, remote.more) != (&local.kvs, local.more) {
                let from = kelson::internal::base::escape::name(&range.key);
                return Err(Interruption::Fatal(format!(
                    "keys starting at {from} differ at revision {revision}: start over with an empty --data-dir"
                )));
            }
            let Some(last) = remote.kvs.last().filter(|_| remote.more) else { return Ok(()) };
            range.key = [last.key(), &[0]].concat().into();
        }
    }

    async fn fetch_position(&self, session: &Session) -> Result<Position, Interruption> {
        fetch_position(session).await.map_err(|status| Interruption::Source(self.source.describe_error(&status)))
    }

    async fn granted_ttl(&self, session: &Session, id: i64) -> Result<Option<i64>, Interruption> {
        granted_ttl(session, id).await.map_err(|status| Interruption::Source(self.source.describe_error(&status)))
    }

    fn check_response<T>(&self, response: Result<tonic::Response<T>, Status>) -> Result<T, Interruption> {
        response
            .map(tonic::Response::into_inner)
            .map_err(|status| Interruption::Source(self.source.describe_error(&status)))
    }

    fn source_error(&self, reason: &str) -> Interruption {
        Interruption::Source(format!("{}: {reason}", self.source.endpoint))
    }

    fn revision(&self) -> i64 {
        self.standby.state().map_or(0, Store::revision)
    }
}

/// Watches all keys from `start_revision` until the returned sender is dropped.
///
/// Dropping the sender ends the request stream, which would otherwise keep an unused connection
/// open.
async fn watch_all(
    session: &Session,
    start_revision: i64,
) -> Result<(Streaming<pb::WatchResponse>, oneshot::Sender<Infallible>), Status> {
    let all = || bytes::Bytes::from_static(&[0]);
    let create = pb::WatchCreateRequest { key: all(), range_end: all(), start_revision, ..Default::default() };
    let create = pb::WatchRequest { request_union: Some(RequestUnion::CreateRequest(create)) };
    let (guard, guard_dropped) = oneshot::channel();
    let keep_open = guard_dropped.into_stream().filter_map(|_: Result<Infallible, _>| std::future::ready(None));
    let requests = stream::iter([create]).chain(keep_open);
    let mut client = WatchClient::new(session.channel.clone()).max_decoding_message_size(usize::MAX);
    Ok((client.watch(session.request(requests)).await?.into_inner(), guard))
}

async fn fetch_position(session: &Session) -> Result<Position, Status> {
    let probe = pb::RangeRequest { key: bytes::Bytes::from_static(&[0]), ..Default::default() };
    let header = KvClient::new(session.channel.clone()).range(session.request(probe)).await?.into_inner().header;
    Ok(header.map_or(Position { cluster_id: 0, revision: 0 }, |header| Position {
        cluster_id: header.cluster_id,
        revision: header.revision,
    }))
}

/// Returns the TTL in seconds with which a lease was granted, or `None` if the lease does not
/// exist.
async fn granted_ttl(session: &Session, id: i64) -> Result<Option<i64>, Status> {
    let request: Request<_> = session.request(pb::LeaseTimeToLiveRequest { id, keys: false });
    let lease = LeaseClient::new(session.channel.clone()).lease_time_to_live(request).await?.into_inner();
    Ok(Some(lease.granted_ttl).filter(|&ttl| ttl > 0))
}

/// Prints a progress line to stderr. Write errors are ignored, so that a closed stderr does not
/// stop the migration.
fn report(text: &str) {
    match writeln!(io::stderr(), "{text}") {
        Ok(()) | Err(_) => {}
    }
}
