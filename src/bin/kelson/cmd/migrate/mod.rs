//! `kelson migrate`: a running cluster's data into a directory that keeps up with it, until a member of ours starts there.
//!
//! Here is the talking, as a client like any other; what becomes of it is `kelson::standby`'s.

mod fence;
mod metrics;
mod replay;
mod users;

use std::collections::{BTreeMap, BTreeSet};
use std::convert::Infallible;
use std::ffi::OsString;
use std::io::{self, Write};
use std::path::Path;
use std::process::ExitCode;
use std::time::Duration;

use futures_util::future::try_join_all;
use futures_util::{FutureExt, StreamExt, stream};
use kelson::internal::backup::timestamp;
use kelson::internal::base::clock::Clock;
use kelson::internal::offline::standby::{Heard, Standby};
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

use crate::client::session::{self, Session, Source};
use crate::flags::{self, Flag, Given};

const HELP: &str = "Moves a running cluster, etcd's or kelson's, into a data directory for kelson while it goes on serving: its snapshot
first, then whatever is written there, with the same revisions, versions and leases. It follows until it is
stopped, and goes on when it is started again. No member starts on the directory before the end:

  1. kelson migrate --from URL --data-dir DIR                 follows, and says how far behind it is
  2. Stop that, and stop whoever writes to the old cluster, or let --fence do it.
  3. kelson migrate --from URL --data-dir DIR --finish        takes the rest, compares the hashes, and ends
  4. kelson --data-dir DIR                                    and the clients go there

For another site, let it follow with --standby, which waits for the old cluster whatever happens to it. DIR/standby.prom
says how far it is, and so does a page for Prometheus with --listen-metrics-urls. When the old cluster is lost, stop it;
--finish --without-source ends with what is there, and names what is lost.

Into a cluster that runs, kelson's or etcd's, and so also the way back: restore a snapshot of the old cluster on each of its
members, start them, and let nobody else write there. With --to they are told what has changed since, with the same
revisions, versions and leases. Nothing is kept in between, so that it may be stopped at any time, but not for longer than
the shortest lease lasts. Changes to users and roles are not copied: --finish compares them, password hashes included,
and lists what differs. If there are users, it downloads a snapshot of each cluster to TMPDIR for that.

The flags for TLS and users are those of etcdctl, and may stand in its variables. Where there are users it must be root who
asks; an etcd 3.4 does not tell of passwords that are changed meanwhile. Other members join the new one with `etcdctl
member add`.

Examples:
  kelson migrate --from http://10.0.0.1:2379 --data-dir /var/lib/kelson
  kelson migrate --from http://10.0.0.1:2379 --data-dir /var/lib/kelson --finish --fence --user root:secret
  kelson migrate --from http://10.0.0.1:2379,http://10.0.0.2:2379 --data-dir /var/lib/kelson --standby
  kelson migrate --data-dir /var/lib/kelson --finish --without-source
  kelson migrate --from http://10.0.0.1:2379 --to http://10.0.0.9:2379
";

const OWN: &[Flag] = &[
    Flag::text("from", "URLS", "Members of the cluster to follow; when one does not answer, the next one is asked."),
    Flag::text("to", "URL", "In place of a directory: a member of the running cluster that is to follow."),
    Flag::text("data-dir", "DIR", "The directory to make, or to go on with. Default: the name and \".etcd\""),
    Flag::text("wal-dir", "DIR", "A directory for the log, if it is not to be below the data directory."),
    Flag::text("name", "NAME", "The new member's name. Default: default"),
    Flag::text("initial-advertise-peer-urls", "URLS", "Its peer URLs. Default: http://localhost:2380"),
    Flag::text("initial-cluster-token", "TEXT", "Goes into the ids of cluster and member. Default: etcd-cluster"),
    Flag::switch("standby", "Go on until it is stopped, also when nobody answers from the first moment on."),
    Flag::text("listen-metrics-urls", "URL", "Where Prometheus is told how far it is, such as http://127.0.0.1:2381"),
    Flag::switch("finish", "End as soon as nobody writes to the old cluster any more and everything is here."),
    Flag::switch(
        "fence",
        "With --finish, for a cluster without users: once everything is here, make the user that --user names, and turn \
         authentication on, so that the old cluster lets in nobody else.",
    ),
    Flag::switch(
        "copy-passwords",
        "With --to and --finish: give the target the source's password hashes where they differ.",
    ),
    Flag::switch("without-source", "With --finish: the old cluster is lost; end with what is here."),
    flags::KEY_FILE,
    flags::KMS,
];

const FENCE_NEEDS_USER: &str = "--fence needs --user NAME:PASSWORD for the way back";
const ENVIRONMENT: &str = "ETCDCTL";
/// Before the source is asked again after it has not answered.
const RETRY_PAUSE: Duration = Duration::from_secs(1);
/// How often it is written down how far both are.
const NOTE_INTERVAL: Duration = Duration::from_secs(1);
/// How often it is asked how far it is.
const LOOK_INTERVAL: Duration = Duration::from_millis(500);
/// And for its leases, and how often the user is told.
const TELL_INTERVAL: Duration = Duration::from_secs(10);
/// How often hashes are compared, and the history that the source has compacted goes. For the source a hash is much work.
const HASH_INTERVAL: Duration = Duration::from_secs(600);
/// Bytes of keys and values after which what the watch has told is written down, whatever more has come.
const BYTES_AT_ONCE: usize = 4 << 20;
/// When these have to be compared one by one.
const KEYS_AT_ONCE: i64 = 1000;
/// Leases that are asked for, renewed or made together.
const LEASES_AT_ONCE: usize = 1000;
/// Of a lease that is over, whose keys are about to go.
const TTL_OF_THE_DEAD: i64 = 60;
/// For whoever is asked about a revision.
const NEWEST: i64 = 0;

/// Runs the command.
pub fn run(args: Vec<OsString>) -> ExitCode {
    let flags = [OWN, &session::FLAGS[1..]].concat();
    let migrated = Given::parse(args, &flags).and_then(|given| match given {
        None => Ok(format!("{HELP}\nFlags:\n{}", flags::describe(&flags))),
        Some(given) => migrate(&given.or_environment(ENVIRONMENT, &flags, std::env::vars_os())?),
    });
    match migrated {
        Ok(text) => crate::print(&text),
        Err(reason) => crate::complain(&format!("error: {reason}\nsee: kelson migrate --help")),
    }
}

fn migrate(given: &Given) -> Result<String, String> {
    if let [unknown, ..] = &given.positional[..] {
        return Err(format!("what is {unknown}?"));
    }
    let (is_last, is_standby) = (given.is_on("finish")?, given.is_on("standby")?);
    let (is_fencing, is_alone) = (given.is_on("fence")?, given.is_on("without-source")?);
    if !is_last && (is_fencing || is_alone) {
        return Err("--fence and --without-source belong to --finish".to_owned());
    }
    if is_last && is_standby {
        return Err("--standby goes on, and --finish ends: give one of them".to_owned());
    }
    let copies_passwords = given.is_on("copy-passwords")?;
    if copies_passwords && !(is_last && given.value("to").is_some()) {
        return Err("--copy-passwords needs --to and --finish".to_owned());
    }
    if let Some(to) = given.value("to") {
        if is_alone || is_standby || given.value("data-dir").is_some() {
            let reason = "--to takes the place of --data-dir, and goes without --without-source and --standby";
            return Err(reason.to_owned());
        }
        let from = given.value("from").ok_or("--from URL says which cluster to follow")?;
        let (from, to) = (Source::new(given, from)?, Source::new(given, to)?);
        let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build();
        let runtime = runtime.map_err(|error| format!("cannot start the runtime: {error}"))?;
        let fence = is_fencing.then(|| from.credentials().ok_or(FENCE_NEEDS_USER)).transpose()?;
        return runtime.block_on(replay::follow(&from, &to, is_last, fence, copies_passwords));
    }
    let config = crate::cmd::snapshot::config(given)?;
    let dir = config.data_dir.clone().unwrap_or_default();
    let sources = match (given.value("from"), is_alone) {
        (Some(from), false) => Source::each(given, from)?,
        (None, true) => Vec::new(),
        (None, false) => return Err("--from URL says which cluster to follow".to_owned()),
        (Some(_), true) => return Err("--without-source asks nobody: leave out --from".to_owned()),
    };
    let fence = match (sources.first(), is_fencing) {
        (Some(source), true) => Some(source.credentials().ok_or(FENCE_NEEDS_USER)?),
        _ => None,
    };
    let standby = Standby::open(&config).map_err(|error| error.to_string())?;
    let Some(source) = sources.first() else {
        let lost = lost_with_source(&standby);
        return Ok(end(standby, &dir, "nobody was asked for more")? + &lost);
    };
    let runtime = beside().map_err(|error| format!("cannot start the runtime: {error}"))?;
    if let Some(url) = given.value("listen-metrics-urls") {
        let listener = runtime.block_on(metrics::listen(url))?;
        drop(runtime.spawn(metrics::serve(listener, standby.progress_path())));
    }
    let clock = Clock::system();
    let mut migration = Migration {
        sources: &sources,
        source,
        standby,
        is_last,
        is_standby,
        fence,
        has_fenced: false,
        has_followed: false,
        is_there: false,
        told: None,
        complained: None,
        noted: None,
        hashed: None,
        clock,
    };
    let hash = runtime.block_on(migration.run())?;
    let end = end(migration.standby, &dir, &format!("hash {hash}, as there"))?;
    Ok(match migration.fence {
        None => end,
        Some((name, _)) => end + &fence::way_back(migration.source, name),
    })
}

/// A runtime on a thread of its own, so that connections go on while this one writes and hashes.
fn beside() -> io::Result<tokio::runtime::Handle> {
    let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build()?;
    let handle = runtime.handle().clone();
    let run = move || runtime.block_on(std::future::pending::<()>());
    std::thread::Builder::new().name("connections".to_owned()).spawn(run)?;
    Ok(handle)
}

fn end(standby: Standby, dir: &Path, how: &str) -> Result<String, String> {
    let revision = standby.finish().map_err(|error| error.to_string())?;
    Ok(format!("Everything up to revision {revision} is in {} ({how}): start kelson there\n", dir.display()))
}

/// What the source had, and what nobody has any more once it is lost.
fn lost_with_source(standby: &Standby) -> String {
    let Some(heard) = standby.heard() else { return String::new() };
    let (next, time) = (standby.state().map_or(0, Store::revision) + 1, timestamp::format(heard.unix_seconds * 1000));
    let after = format!("whatever the old cluster wrote after {time}, when it was last heard from");
    match heard.revision >= next {
        true => format!("LOST: revisions {next} to {}, and {after}\n", heard.revision),
        false => format!("Lost is {after}\n"),
    }
}

struct Migration<'a> {
    sources: &'a [Source],
    /// The one of them that is asked.
    source: &'a Source,
    standby: Standby,
    is_last: bool,
    /// Whether to wait for a source that has never answered.
    is_standby: bool,
    /// Whom the old cluster is to let in at the end.
    fence: Option<(&'a str, &'a str)>,
    /// Whether that was seen to; older etcds do not say whether they ask for users.
    has_fenced: bool,
    has_followed: bool,
    /// Whether the user was told that everything is here.
    is_there: bool,
    /// When the user was last told how it goes.
    told: Option<Duration>,
    /// When he was last told that the source does not answer, since it did.
    complained: Option<Duration>,
    /// When it was last written down how far both are.
    noted: Option<Duration>,
    /// When hashes were last compared.
    hashed: Option<Duration>,
    clock: Clock,
}

/// Why following ended.
enum Break {
    /// The source does not answer, or not so.
    Source(String),
    /// What is here does not lead on to what the source has.
    Anew(String),
    /// It lets in only who logs in now.
    Fenced,
    /// Trying again would not help.
    Fatal(String),
}

impl From<kelson::Error> for Break {
    fn from(error: kelson::Error) -> Self {
        Self::Fatal(error.to_string())
    }
}

impl From<fence::Refusal> for Break {
    fn from(refusal: fence::Refusal) -> Self {
        match refusal {
            fence::Refusal::Source(reason) => Self::Source(reason),
            fence::Refusal::Fatal(reason) => Self::Fatal(reason),
        }
    }
}

/// How far the source is.
struct Place {
    cluster: u64,
    revision: i64,
}

impl Migration<'_> {
    /// Follows until everything is here, if that is asked for, else for ever; gives the hash of it.
    async fn run(&mut self) -> Result<u32, String> {
        let mut is_anew = self.standby.state().is_none();
        loop {
            match self.follow(is_anew).await {
                Ok(hash) => return Ok(hash),
                Err(Break::Fatal(reason)) => return Err(reason),
                Err(Break::Source(reason)) => {
                    // It may be gone for good, and what it sent last be all there is.
                    self.standby.commit().map_err(|error| error.to_string())?;
                    let was_last = self.turn_to_next();
                    // Whoever begins wants to know at once what is wrong.
                    if was_last && !self.has_followed && !self.is_standby {
                        return Err(reason);
                    }
                    if self.is_due(self.complained, TELL_INTERVAL) {
                        self.complained = Some(self.clock.now());
                        tell(&format!("{reason}; trying again"));
                    }
                    tokio::time::sleep(RETRY_PAUSE).await;
                    is_anew = self.standby.state().is_none();
                }
                Err(Break::Anew(reason)) => {
                    tell(&format!("{reason}: beginning with a new snapshot"));
                    is_anew = true;
                }
                Err(Break::Fenced) => is_anew = false,
            }
        }
    }

    /// Asks the next member from now on; whether that is the first again.
    fn turn_to_next(&mut self) -> bool {
        let at = self.sources.iter().position(|source| std::ptr::eq(source, self.source)).map_or(0, |at| at + 1);
        let next = self.sources.get(at);
        self.source = next.unwrap_or(&self.sources[0]);
        next.is_none()
    }

    fn is_due(&self, last: Option<Duration>, interval: Duration) -> bool {
        last.is_none_or(|last| self.clock.now() >= last + interval)
    }

    async fn follow(&mut self, is_anew: bool) -> Result<u32, Break> {
        let session = self.source.log_in().await.map_err(Break::Source)?;
        let place = self.place(&session).await?;
        if let Some(followed) = self.standby.source().filter(|followed| *followed != place.cluster) {
            return Err(Break::Fatal(format!(
                "{} belongs to cluster {:x}, and the directory follows cluster {followed:x}: choose a new --data-dir",
                self.source.endpoint, place.cluster
            )));
        }
        if is_anew {
            self.source.save(&*self.standby.image_disk(), &self.standby.image_path()).await.map_err(Break::Source)?;
            self.standby.begin(place.cluster)?;
        }
        // From what is here already, which a source that was set back meanwhile does not have.
        let watched = watch(&session, self.revision()).await;
        let (mut watch, _open) = watched.map_err(|status| Break::Source(self.source.refusal(&status)))?;
        (self.has_followed, self.complained) = (true, None);
        let mut look = tokio::time::interval(LOOK_INTERVAL);
        look.set_missed_tick_behavior(tokio::time::MissedTickBehavior::Delay);
        loop {
            tokio::select! {
                answer = watch.next() => self.take(answer, &mut watch, &session).await?,
                _ = look.tick() => if let Some(hash) = self.look(&session).await? {
                    return Ok(hash);
                },
            }
        }
    }

    /// Writes down what the watch has told, and what more has come meanwhile.
    async fn take(
        &mut self,
        first: Option<Result<pb::WatchResponse, Status>>,
        watch: &mut Streaming<pb::WatchResponse>,
        session: &Session,
    ) -> Result<(), Break> {
        let (mut next, mut taken) = (Some(first), 0);
        while let Some(answer) = next {
            let Some(answer) = answer else { return Err(self.lost("its watch has ended")) };
            let answer = answer.map_err(|status| Break::Source(self.source.refusal(&status)))?;
            if answer.canceled && answer.compact_revision > 0 {
                let (here, there) = (self.revision(), answer.compact_revision);
                return Err(Break::Anew(format!("what follows revision {here} is compacted there, up to {there}")));
            }
            if answer.canceled {
                return Err(self.lost(&answer.cancel_reason));
            }
            let mut known = answer.events;
            let here = self.revision();
            let is_known = |event: &mvccpb::Event| event.kv.as_ref().is_some_and(|kv| kv.mod_revision() <= here);
            let events = known.split_off(known.partition_point(is_known));
            self.recognize(&known)?;
            for id in self.standby.missing_leases(&events) {
                let ttl = self.ttl(session, id).await?.unwrap_or(TTL_OF_THE_DEAD);
                self.standby.grant(id, ttl)?;
            }
            taken += events.iter().filter_map(|event| event.kv.as_ref()).map(|kv| kv.as_bytes().len()).sum::<usize>();
            self.standby.write(events)?;
            next = if taken < BYTES_AT_ONCE { watch.next().now_or_never() } else { None };
        }
        Ok(self.standby.commit()?)
    }

    /// Compares what the source says has happened at a revision that is here already.
    fn recognize(&self, events: &[mvccpb::Event]) -> Result<(), Break> {
        let Some(view) = self.standby.state().map(Store::view) else { return Ok(()) };
        for (event, there) in events.iter().filter_map(|event| Some((event, event.kv.as_ref()?))) {
            let (key, revision) = (bytes::Bytes::copy_from_slice(there.key()), there.mod_revision());
            let here = view.range(&pb::RangeRequest { key, revision, ..Default::default() });
            let here = here.map_err(|error| Break::Fatal(error.to_string()))?.kvs;
            let is_put = event.r#type() == mvccpb::event::EventType::Put;
            if here.first() != Some(there).filter(|_| is_put) {
                return Err(Break::Fatal(format!(
                    "{} has something else at revision {revision} than is here: it was restored from a backup; choose a new --data-dir",
                    self.source.endpoint
                )));
            }
        }
        Ok(())
    }

    /// What no watch tells: leases, users, how far the source is, and whether both have the same. The hash of everything if
    /// that is the end.
    async fn look(&mut self, session: &Session) -> Result<Option<u32>, Break> {
        let there = self.place(session).await?.revision;
        let is_fenced = self.look_at_users(session).await? || self.has_fenced;
        let (is_to_tell, is_to_hash) = (self.is_due(self.told, TELL_INTERVAL), self.is_due(self.hashed, HASH_INTERVAL));
        let behind = there - self.revision();
        if behind < 0 {
            let (here, endpoint) = (self.revision(), &self.source.endpoint);
            return Err(Break::Fatal(format!(
                "{endpoint} is at revision {there}, and revision {here} is here: it is another cluster, or was restored; choose \
                 a new --data-dir"
            )));
        }
        if self.is_due(self.noted, NOTE_INTERVAL) {
            self.noted = Some(self.clock.now());
            let heard = Heard { revision: there, unix_seconds: self.clock.unix_millis() / 1000 };
            self.standby
                .note(heard)
                .map_err(|error| Break::Fatal(format!("cannot write to the directory: {error}")))?;
        }
        let is_to_tell = is_to_tell || behind == 0 && !self.is_there;
        if is_to_tell {
            self.is_there |= behind == 0;
            self.told = Some(self.clock.now());
            tell(&format!("revision {}, {behind} behind {}", self.revision(), self.source.endpoint));
            self.look_at_leases(session, false).await?;
        }
        if !self.is_last {
            if is_to_hash {
                self.look_at_leases(session, true).await?;
                self.compare(session, self.revision()).await?;
                self.hashed = Some(self.clock.now());
            }
            return Ok(None);
        }
        if let Some(user @ (name, _)) = self.fence.filter(|_| !is_fenced && behind <= fence::BEHIND_MAX) {
            let had_users = self.standby.state().is_some_and(|store| store.auth().load().is_enabled());
            self.has_fenced = fence::raise(self.source, session, user, had_users).await?;
            if self.has_fenced {
                return Err(Break::Fenced);
            }
            // Whoever writes there may do so as this user, and is waited for.
            self.fence = None;
            tell(&format!("{} lets in nobody but {name} already, and so will the new member", self.source.endpoint));
        }
        if behind > 0 {
            return Ok(None);
        }
        self.look_at_leases(session, true).await?;
        let Some(hash) = self.compare(session, NEWEST).await? else { return Ok(None) };
        // Behind a fence only leases run out, as they do here.
        if is_fenced || self.place(session).await?.revision == self.revision() {
            return Ok(Some(hash));
        }
        if is_to_tell {
            tell("somebody still writes there: stop the clients, or add --fence");
        }
        Ok(None)
    }

    /// Whether the source is fenced. Users and roles are in no watch, and passwords in no answer.
    async fn look_at_users(&self, session: &Session) -> Result<bool, Break> {
        let asked = AuthClient::new(session.channel.clone()).auth_status(session.ask(pb::AuthStatusRequest {})).await;
        let there = match asked {
            // etcd 3.4 does not say.
            Err(status) if status.code() == Code::Unimplemented => None,
            asked => Some(self.answered(asked)?),
        };
        let Some(store) = self.standby.state() else { return Ok(false) };
        let here = store.auth().load();
        let is_enabled = match &there {
            Some(there) => Some(there.enabled),
            // Where users do not count, their names and passwords open nothing.
            None => self.source.credentials().map(|_| session.token.is_some()),
        };
        if let Some((name, _)) = self.fence.filter(|_| is_enabled == Some(true) && !here.is_enabled()) {
            // Somebody else may have made users since the snapshot.
            fence::expect_alone(self.source, session, name).await?;
            return Ok(true);
        }
        let is_same = match there {
            Some(there) => there.auth_revision == here.revision(),
            None if self.is_last || self.is_due(self.told, TELL_INTERVAL) => self.has_users(session, &here).await?,
            None => true,
        };
        match is_same && is_enabled.is_none_or(|is_enabled| is_enabled == here.is_enabled()) {
            true => Ok(false),
            false => Err(Break::Anew("users or roles have changed there".to_owned())),
        }
    }

    /// Whether the users and roles of the source are these, but for passwords: for one that does not number their changes.
    async fn has_users(&self, session: &Session, here: &Auth) -> Result<bool, Break> {
        let mut client = AuthClient::new(session.channel.clone());
        let mut users = self.answered(client.user_list(session.ask(pb::AuthUserListRequest {})).await)?.users;
        let mut roles = self.answered(client.role_list(session.ask(pb::AuthRoleListRequest {})).await)?.roles;
        users.sort();
        roles.sort();
        if !here.users().eq(&users) || !here.roles().eq(&roles) {
            return Ok(false);
        }
        for name in users {
            let ask = session.ask(pb::AuthUserGetRequest { name: name.clone() });
            let mut roles = self.answered(client.user_get(ask).await)?.roles;
            roles.sort();
            if here.user(&name).is_none_or(|user| user.roles() != roles) {
                return Ok(false);
            }
        }
        // That of root permits everything, whatever it was given.
        for role in roles.into_iter().filter(|role| role != ROOT) {
            let ask = session.ask(pb::AuthRoleGetRequest { role: role.clone() });
            if here.role(&role) != Some(self.answered(client.role_get(ask).await)?.perm) {
                return Ok(false);
            }
        }
        Ok(true)
    }

    /// Grants and revokes what was granted and revoked there. One that was revoked may be there again under the same id, for another time:
    /// of those that are here already that is asked if `all` are to be compared.
    async fn look_at_leases(&mut self, session: &Session, all: bool) -> Result<(), Break> {
        let mut client = LeaseClient::new(session.channel.clone());
        let asked = client.lease_leases(session.ask(pb::LeaseLeasesRequest {})).await;
        let there: BTreeSet<i64> = self.answered(asked)?.leases.iter().map(|lease| lease.id).collect();
        let is_here = |id: i64| self.standby.state().is_some_and(|store| store.lease_ttl(id).is_some());
        let unknown: Vec<i64> = there.iter().copied().filter(|&id| all || !is_here(id)).collect();
        let mut ttls = BTreeMap::new();
        for ids in unknown.chunks(LEASES_AT_ONCE) {
            let found = try_join_all(ids.iter().map(|&id| self.ttl(session, id))).await?;
            ttls.extend(ids.iter().zip(found).filter_map(|(&id, ttl)| Some((id, ttl?))));
        }
        self.standby.grant_as_there(&ttls)?;
        self.standby.keep_leases(&there)?;
        Ok(self.standby.commit()?)
    }

    /// Compares everything that there was at a revision with the source, and drops what is compacted there; `None` if that
    /// cannot be compared now.
    async fn compare(&mut self, session: &Session, revision: i64) -> Result<Option<u32>, Break> {
        let mut client = MaintenanceClient::new(session.channel.clone());
        let there = match client.hash_kv(session.ask(pb::HashKvRequest { revision })).await {
            // What that means the watch tells.
            Err(status) if status.message().contains("revision has been compacted") => return Ok(None),
            answer => self.answered(answer)?,
        };
        // Older ones answer for the newest without saying which that is.
        let newest = there.header.as_ref().map_or(0, |header| header.revision);
        let hashed = [revision, there.hash_revision, newest].into_iter().find(|&revision| revision != NEWEST);
        let is_newest = revision == NEWEST;
        let revision = hashed.unwrap_or_default();
        // Of a revision at which it was compacted since, etcd gives a hash from before; and somebody may have written.
        if revision != self.revision() || !is_newest && there.compact_revision == revision {
            return Ok(None);
        }
        let here = self.standby.hash(there.compact_revision, revision)?;
        self.standby.commit()?;
        if (here.hash, here.compact_revision) == (there.hash, there.compact_revision) {
            return Ok(Some(here.hash));
        }
        // What etcd answers was made before it compacted.
        if here.compact_revision == revision && there.compact_revision < revision {
            self.compare_keys(session, revision).await?;
            return Ok(Some(here.hash));
        }
        Err(Break::Fatal(format!(
            "at revision {revision} the hash there is {} (compacted at {}), here it is {} (compacted at {}): begin anew with an \
             empty --data-dir",
            there.hash, there.compact_revision, here.hash, here.compact_revision
        )))
    }

    /// Compares every key. Of a revision at which everything is compacted there is no more than that.
    async fn compare_keys(&self, session: &Session, revision: i64) -> Result<(), Break> {
        let Some(view) = self.standby.state().map(Store::view) else { return Ok(()) };
        let mut client = KvClient::new(session.channel.clone()).max_decoding_message_size(usize::MAX);
        let all = || bytes::Bytes::from_static(&[0]);
        let mut range =
            pb::RangeRequest { key: all(), range_end: all(), revision, limit: KEYS_AT_ONCE, ..Default::default() };
        loop {
            let there = self.answered(client.range(session.ask(range.clone())).await)?;
            let here = view.range(&range).map_err(|error| Break::Fatal(error.to_string()))?;
            if (&there.kvs, there.more) != (&here.kvs, here.more) {
                let from = kelson::internal::base::escape::name(&range.key);
                return Err(Break::Fatal(format!(
                    "at revision {revision} the keys from {from} on differ: begin anew with an empty --data-dir"
                )));
            }
            let Some(last) = there.kvs.last().filter(|_| there.more) else { return Ok(()) };
            range.key = [last.key(), &[0]].concat().into();
        }
    }

    async fn place(&self, session: &Session) -> Result<Place, Break> {
        place(session).await.map_err(|status| Break::Source(self.source.refusal(&status)))
    }

    async fn ttl(&self, session: &Session, id: i64) -> Result<Option<i64>, Break> {
        ttl(session, id).await.map_err(|status| Break::Source(self.source.refusal(&status)))
    }

    fn answered<T>(&self, answer: Result<tonic::Response<T>, Status>) -> Result<T, Break> {
        answer.map(tonic::Response::into_inner).map_err(|status| Break::Source(self.source.refusal(&status)))
    }

    fn lost(&self, reason: &str) -> Break {
        Break::Source(format!("{}: {reason}", self.source.endpoint))
    }

    fn revision(&self) -> i64 {
        self.standby.state().map_or(0, Store::revision)
    }
}

/// Everything from a revision on, until the second of these is dropped: requests that never end would keep a connection that
/// nobody uses.
async fn watch(
    session: &Session,
    start_revision: i64,
) -> Result<(Streaming<pb::WatchResponse>, oneshot::Sender<Infallible>), Status> {
    let all = || bytes::Bytes::from_static(&[0]);
    let create = pb::WatchCreateRequest { key: all(), range_end: all(), start_revision, ..Default::default() };
    let create = pb::WatchRequest { request_union: Some(RequestUnion::CreateRequest(create)) };
    let (open, ended) = oneshot::channel();
    let no_more = ended.into_stream().filter_map(|_: Result<Infallible, _>| std::future::ready(None));
    let requests = stream::iter([create]).chain(no_more);
    let mut client = WatchClient::new(session.channel.clone()).max_decoding_message_size(usize::MAX);
    Ok((client.watch(session.ask(requests)).await?.into_inner(), open))
}

async fn place(session: &Session) -> Result<Place, Status> {
    let any = pb::RangeRequest { key: bytes::Bytes::from_static(&[0]), ..Default::default() };
    let header = KvClient::new(session.channel.clone()).range(session.ask(any)).await?.into_inner().header;
    Ok(header.map_or(Place { cluster: 0, revision: 0 }, |header| Place {
        cluster: header.cluster_id,
        revision: header.revision,
    }))
}

/// For how long a lease was granted, if it is there.
async fn ttl(session: &Session, id: i64) -> Result<Option<i64>, Status> {
    let ask: Request<_> = session.ask(pb::LeaseTimeToLiveRequest { id, keys: false });
    let lease = LeaseClient::new(session.channel.clone()).lease_time_to_live(ask).await?.into_inner();
    Ok(Some(lease.granted_ttl).filter(|&ttl| ttl > 0))
}

/// Says how it goes; if nobody listens any more, it goes all the same.
fn tell(text: &str) {
    match writeln!(io::stderr(), "{text}") {
        Ok(()) | Err(_) => {}
    }
}
