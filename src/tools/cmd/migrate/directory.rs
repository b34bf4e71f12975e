//! `kelson migrate --data-dir`: a target that is a data directory, on which a member starts later.
//! [`Standby`] writes the files.

use std::future::ready;
use std::path::PathBuf;
use std::sync::Arc;
use std::time::Duration;

use futures_util::FutureExt;
use futures_util::future::BoxFuture;
use kelson_base::clock::Clock;
use kelson_base::config::Config;
use kelson_base::proto::mvccpb;
use kelson_server::backup::timestamp;
use kelson_server::bootstrap::revision_bump;
use kelson_server::offline::standby::{GivenFlags, SourceProgress, Standby};
use kelson_store::state::Store;

use super::connection::Connection;
use super::error::{Error, Result};
use super::fence::LOCKOUT_ROLE;
use super::finish::Finished;
use super::follower::{REPORT_INTERVAL, Schedule};
use super::passwords;
use super::progress::Progress;
use super::target::{ENDED_LEASE_TTL_SECONDS, LeaseCheck, Target, require_no_leak, require_not_ahead};
use super::users::{Accounts, Fencing};
use super::verify::{Copies, Reader};
use crate::common::describe_bump;

/// Interval between updates of the progress file.
const PROGRESS_FILE_INTERVAL: Duration = Duration::from_secs(1);

/// A standby data directory.
pub(crate) struct Directory {
    standby: Standby,
    path: PathBuf,
    fencing: Fencing,
    /// True if the directory has keys, or `--in-clear` was given.
    admits_encrypted: bool,
    needs_snapshot: bool,
    progress_saves: Schedule,
    user_listings: Schedule,
}

impl Directory {
    /// Opens or creates the directory of the member that `config` describes.
    pub(crate) fn new(config: &Config, given: GivenFlags, fencing: Fencing, in_clear: bool) -> Result<Self> {
        let standby = Standby::open(config, given)?;
        Ok(Self {
            needs_snapshot: standby.state().is_none(),
            admits_encrypted: in_clear || standby.is_encrypted(),
            standby,
            path: config.data_dir.clone().unwrap_or_default(),
            fencing,
            progress_saves: Schedule::every(PROGRESS_FILE_INTERVAL),
            user_listings: Schedule::every(REPORT_INTERVAL),
        })
    }

    /// Returns the figures that the last run left.
    pub(crate) fn saved_progress(&self) -> Progress {
        self.standby.load_progress().map_or_else(Progress::default, |saved| Progress {
            revision: self.revision(),
            source_revision: saved.revision,
            heard_unix_seconds: saved.unix_seconds,
            ..Progress::default()
        })
    }

    /// Makes the directory ready for a member, and returns the summary.
    pub(crate) fn finish(self, finished: &Finished) -> Result<String> {
        let auth = self.store().auth().load();
        let inherited = match auth.is_enabled() && auth.role(LOCKOUT_ROLE).is_some() {
            true => "The snapshot was taken after an earlier --fence, so the new member also needs --unfreeze.\n",
            false => "",
        };
        drop(auth);
        let method = match finished.verified.hash {
            Some(hash) => format!("hash {hash} matches the source"),
            None => finished.verified.to_string(),
        };
        let summary = self.summary(&method);
        self.standby.finish()?;
        Ok(format!("{summary}{inherited}{}", finished.advice))
    }

    /// `--without-source`: makes the directory ready with the data that it has.
    pub(crate) fn finish_without_source(mut self) -> Result<String> {
        let has_data = |store: &Store| {
            store.revision() > 1
                || store.lease_count() > 0
                || store.meta().auth.is_some_and(|auth| !auth.users.is_empty())
        };
        if !self.standby.state().is_some_and(has_data) {
            let path = self.path.display();
            return Err(Error::Fatal(format!("{path} has received no data from a source: check --data-dir")));
        }
        let summary = self.summary("not compared with the source") + &self.describe_lost_writes();
        let revision = self.revision();
        let known = revision.max(self.saved_progress().source_revision);
        let bump = revision_bump::for_cluster(known, &Clock::system()).abs_diff(revision);
        self.standby.bump_revision(bump)?;
        self.standby.finish()?;
        Ok(summary + &describe_bump(revision, bump))
    }

    fn summary(&self, method: &str) -> String {
        let revision = self.revision();
        let path = self.path.display();
        let peer_urls: Vec<_> = self.standby.peer_urls().iter().map(ToString::to_string).collect();
        format!(
            "Everything up to revision {revision} is in {path} ({method}). Start kelson on this directory.\n\
             The member's peer URL is {}.\n",
            peer_urls.join(",")
        )
    }

    /// Describes the writes that the lost source had, or may have had, beyond the copy.
    fn describe_lost_writes(&self) -> String {
        let Some(last_contact) = self.standby.load_progress() else { return String::new() };
        let next = self.revision() + 1;
        let time = timestamp::format(last_contact.unix_seconds * 1000);
        let after = format!("any writes to the source after the last contact at {time}");
        match last_contact.revision >= next {
            true => format!("LOST: revisions {next} to {}, and {after}\n", last_contact.revision),
            false => format!("Lost: {after}\n"),
        }
    }

    /// Returns the source's accounts if they equal the copy's. A change requires a new snapshot,
    /// because the Auth API does not return passwords.
    async fn check_accounts(&self, source: &Connection) -> Result<Accounts> {
        let mut remote = Accounts::read(source).await?;
        let mut local = Accounts::of(&self.store().auth().load());
        Accounts::ignore_lockout(&mut remote, &mut local, self.fencing);
        // The auth revision shows a changed password.
        let has_same_passwords = !remote.has_users() || remote.revision.is_none() || remote.revision == local.revision;
        match has_same_passwords && remote.differences(&local).is_empty() {
            true => Ok(remote),
            false => Err(Error::NeedsSnapshot("users or roles have changed on the source".to_owned())),
        }
    }

    fn store(&self) -> &Store {
        self.standby.state().expect("`attach` has installed a snapshot")
    }
}

impl Target for Directory {
    const START_OVER: &str =
        "Either the source is another cluster, or it was restored from a backup: start over with an empty --data-dir";

    const FINISHES_WITHOUT_SOURCE: bool = true;

    async fn open(&mut self) -> Result<bool> {
        Ok(false)
    }

    async fn attach(&mut self, source: &Connection) -> Result<()> {
        let status = source.status().await?;
        require_no_leak(source.endpoint(), &status, self.path.display(), self.admits_encrypted)?;
        let cluster_id = status.cluster_id();
        if let Some(expected) = self.standby.source().filter(|expected| *expected != cluster_id) {
            return Err(Error::Fatal(format!(
                "{} belongs to cluster {cluster_id:x}, and the directory follows cluster {expected:x}: choose a new \
                 --data-dir",
                source.endpoint()
            )));
        }
        // A new snapshot must not replace revisions that the source has lost.
        let revision = self.revision();
        let latest = require_not_ahead(source, revision).await?;
        if self.standby.state().is_some() && revision_bump::is_likely_bump(revision, latest) {
            let endpoint = source.endpoint();
            return Err(Error::Diverged(format!("{endpoint} has jumped from revision {revision} to {latest}")));
        }
        if self.needs_snapshot {
            let mut member = source.member.source.clone();
            member.unless_encrypted = !self.admits_encrypted;
            let saved = member.save(&*self.standby.snapshot_disk(), &self.standby.snapshot_path()).await;
            saved.map_err(Error::Unavailable)?;
            self.standby.install_snapshot(cluster_id)?;
            self.needs_snapshot = false;
        }
        Ok(())
    }

    fn request_snapshot(&mut self) -> bool {
        self.needs_snapshot = true;
        true
    }

    fn revision(&self) -> i64 {
        self.standby.state().map_or(0, Store::revision)
    }

    async fn apply(&mut self, source: &Connection, events: Vec<mvccpb::Event>) -> Result<()> {
        let missing = self.standby.missing_leases(&events);
        let ttls = source.granted_ttls(missing.iter().copied()).await?;
        let ttl = |id| ttls.get(&id).copied().unwrap_or(ENDED_LEASE_TTL_SECONDS);
        self.standby.grant(&missing.into_iter().map(|id| (id, ttl(id))).collect())?;
        Ok(self.standby.apply_events(&events)?)
    }

    async fn compact(&mut self, revision: i64) -> Result<()> {
        Ok(self.standby.compact(revision)?)
    }

    async fn sync_leases(&mut self, source: &Connection, check: LeaseCheck) -> Result<()> {
        let ids = source.leases().await?;
        let unknown = ids.iter().copied().filter(|&id| check.covers_all() || self.store().lease_ttl(id).is_none());
        let ttls = source.granted_ttls(unknown).await?;
        self.standby.sync_lease_ttls(&ttls)?;
        self.standby.retain_leases(&ids)?;
        if check.is_final() && self.store().lease_count() != ids.len() {
            return Err(Error::NeedsSnapshot("the copy's leases differ from the source's".to_owned()));
        }
        Ok(())
    }

    async fn poll(&mut self, source: &Connection, progress: &Progress) -> Result<u64> {
        let local = self.store().auth().load().clone();
        let may_differ = match source.auth_status().await? {
            Some(remote) => remote.auth_revision != local.revision() || remote.enabled != local.is_enabled(),
            None => self.user_listings.take_due(),
        };
        if may_differ {
            self.check_accounts(source).await?;
        }
        if self.progress_saves.take_due() {
            let contact =
                SourceProgress { revision: progress.source_revision, unix_seconds: progress.heard_unix_seconds };
            let saved = self.standby.save_progress(contact);
            saved.map_err(|error| Error::Fatal(format!("cannot write the progress file: {error}")))?;
        }
        let sizes = self.store().sizes();
        Ok(sizes.live_bytes + sizes.history_bytes)
    }

    async fn check_users(&mut self, source: &Connection) -> Result<()> {
        let accounts = self.check_accounts(source).await?;
        // Only a snapshot shows a changed password on etcd 3.4.
        if accounts.has_users() && accounts.revision.is_none() {
            let users = self.store().meta().auth.into_iter().flat_map(|auth| auth.users);
            let local = passwords::by_name(users.filter_map(|stored| stored.user));
            if passwords::fetch_passwords(&source.member).await? != local {
                return Err(Error::NeedsSnapshot("a password has changed on the source".to_owned()));
            }
        }
        Ok(())
    }

    fn reader(&self) -> Reader {
        Reader::Local(Arc::new(self.store().view()))
    }

    fn copies(&self) -> BoxFuture<'static, Result<Copies>> {
        ready(Ok(Copies { readers: vec![self.reader()], omitted: Vec::new() })).boxed()
    }
}
