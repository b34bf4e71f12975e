//! Remembers `undo` plans between runs, and selects the one that `--apply` may run. Otherwise
//! adding `--apply`, or repeating the command, would plan again and overwrite writes that the
//! operator has never seen.
//!
//! A plan is a JSON file, named after the cluster, the keys and `--to` as typed. The first release
//! with plans wrote no `details`, and ignores them:
//!
//! ```text
//! {"to":4,"planned_at":9,"details":{"scope":{"prefix":[47],"namespace":null},"unix_millis":1,"is_finished":false}}
//! ```
//!
//! It holds no value. A plan that `--confirm` has shown is kept under another name until the operator
//! agrees, so that any other end of the command leaves it declined.

use std::io::{self, Write};
use std::os::unix::fs::DirBuilderExt;
use std::path::{Path, PathBuf};
use std::{env, fs};

use aws_lc_rs::digest::{SHA256, digest};
use kelson_base::clock::Clock;
use kelson_server::backup::catalog::RestorePoint;
use kelson_server::backup::timestamp;
use serde::{Deserialize, Serialize};

use super::scope::Scope;
use super::{base64, failure};
use crate::args::ExitError;

/// A plan for a relative time is valid for as long as that time lies back, within these bounds.
const VALID_MILLIS_MIN: u64 = 60_000;
const VALID_MILLIS_MAX: u64 = 15 * 60_000;
/// An older plan belongs to another incident. It is outdated, and suggests no typing error.
const PENDING_MILLIS_MAX: u64 = 24 * 3_600_000;
/// The start of every plan's file name.
const NAME_START: &str = "undo-";
const DECLINED_START: &str = "declined-";

/// The two points that determine a plan's writes.
#[derive(Clone, Serialize, Deserialize)]
pub(super) struct Plan {
    /// The revision that `--to` selected.
    pub to: i64,
    /// The cluster's revision when the plan was made.
    pub planned_at: i64,
    details: Option<Details>,
}

#[derive(Clone, Serialize, Deserialize)]
struct Details {
    scope: Scope,
    /// The time at which the plan was made, or finished.
    unix_millis: u64,
    is_finished: bool,
    /// The size of etcd's database at that time, whose growth shows the cost of a watch.
    #[serde(skip_serializing_if = "Option::is_none")]
    etcd_bytes: Option<i64>,
    /// True if `--from` may belong to another cluster, in which `to` means another state.
    #[serde(default)]
    has_foreign_source: bool,
}

impl Details {
    fn is_pending(&self) -> bool {
        !self.is_finished && age_millis(self.unix_millis) < PENDING_MILLIS_MAX
    }
}

impl Plan {
    pub(crate) fn is_finished(&self) -> bool {
        self.details.as_ref().is_some_and(|details| details.is_finished)
    }

    fn is_abandoned(&self) -> bool {
        let is_old = |details: &Details| age_millis(details.unix_millis) >= PENDING_MILLIS_MAX;
        !self.is_finished() && self.details.as_ref().is_some_and(is_old)
    }

    /// Returns the flags that select this plan on any machine.
    pub(crate) fn flags(&self) -> String {
        format!("--to {} --planned-at {} --apply", self.to, self.planned_at)
    }
}

/// The saved plans of one cluster, from the view of one command.
pub(super) struct Plans<'a> {
    /// `None` if the user has no home directory.
    dir: Option<PathBuf>,
    /// The start of the file names of the cluster's plans.
    stem: String,
    /// The file name of this command's plan.
    name: String,
    scope: &'a Scope,
    is_relative: bool,
    etcd_bytes: Option<i64>,
    has_foreign_source: bool,
}

impl<'a> Plans<'a> {
    pub(crate) fn new(
        cluster_id: u64,
        scope: &'a Scope,
        to: &str,
        etcd_bytes: Option<i64>,
        has_foreign_source: bool,
    ) -> Self {
        let keys = scope.keys();
        let mut words = vec![base64(&keys.key), base64(&keys.range_end), to.to_owned()];
        words.extend(scope.namespace.clone());
        let hash = digest(&SHA256, words.join(" ").as_bytes());
        let hash: String = hash.as_ref()[..16].iter().map(|byte| format!("{byte:02x}")).collect();
        let state_dir = env::var_os("XDG_STATE_HOME").map(PathBuf::from).filter(|path| path.is_absolute());
        let dir = state_dir.or_else(|| Some(env::home_dir()?.join(".local/state"))).map(|dir| dir.join("kelson"));
        let stem = format!("{NAME_START}{cluster_id:016x}-");
        Self {
            dir,
            name: format!("{stem}{hash}.json"),
            stem,
            scope,
            is_relative: to.trim_end().ends_with("ago"),
            etcd_bytes,
            has_foreign_source,
        }
    }

    /// Creates a plan without saving it.
    pub(crate) fn create(&self, to: i64, planned_at: i64) -> Plan {
        Plan { to, planned_at, details: Some(self.details(false)) }
    }

    fn details(&self, is_finished: bool) -> Details {
        Details {
            scope: self.scope.clone(),
            unix_millis: Clock::system().unix_millis(),
            is_finished,
            etcd_bytes: self.etcd_bytes,
            has_foreign_source: self.has_foreign_source,
        }
    }

    /// Returns the plan that `--apply` refers to, or `None` if there is none.
    ///
    /// # Errors
    /// Fails if the plan is outdated, or if the operator seems to mean another plan.
    pub(crate) fn select(&self, point: RestorePoint) -> Result<Option<Plan>, ExitError> {
        let own = match (self.load()?, point) {
            (Some(plan), RestorePoint::Time(millis)) if self.is_relative => check_relative(plan, millis)?,
            (Some(plan), _) if plan.is_abandoned() => return Err(outdated(&plan, "it is over a day old")),
            (own, _) => own,
        };
        if own.is_some() {
            return Ok(own);
        }
        let pending = self.pending()?;
        // A plan for a time prints its revision, which selects the same plan.
        let is_same = |(plan, details): &&(Plan, Details)| {
            details.scope == *self.scope && point == RestorePoint::Revision(plan.to)
        };
        match (pending.iter().rfind(is_same), pending.last()) {
            (Some((plan, _)), _) => Ok(Some(plan.clone())),
            (None, Some((plan, details))) => Err(self.typing_error(plan, details)),
            (None, None) => self.check_other_clusters(point, None).map(|()| None),
        }
    }

    /// Returns the saved plan that `--planned-at` names, if there is one. It fixes the revision of a
    /// relative time, which has moved since.
    ///
    /// # Errors
    /// Fails if that plan showed another revision, or only some of the selected keys.
    pub(crate) fn select_explicit(&self, point: RestorePoint, planned_at: i64) -> Result<Option<Plan>, ExitError> {
        if let Some(own) = self.load()?
            && own.planned_at == planned_at
        {
            return Ok(Some(own));
        }
        let mut named = self.pending()?;
        named.retain(|(plan, _)| plan.planned_at == planned_at);
        let may_mean = |to: i64| match point {
            RestorePoint::Revision(revision) => revision == to,
            _ => !self.is_relative,
        };
        let is_reviewed = named.iter().any(|(plan, details)| may_mean(plan.to) && details.scope.covers(self.scope));
        match named.last() {
            Some((plan, details)) if !is_reviewed => Err(self.typing_error(plan, details)),
            Some(_) => Ok(None),
            None => self.check_other_clusters(point, Some(planned_at)).map(|()| None),
        }
    }

    /// Fails if the command matches a pending plan of another cluster, because it may lack `--endpoints`.
    fn check_other_clusters(&self, point: RestorePoint, planned_at: Option<i64>) -> Result<(), ExitError> {
        let is_meant = |plan: &Plan| {
            point == RestorePoint::Revision(plan.to)
                && planned_at.is_none_or(|revision| revision == plan.planned_at)
                && plan.details.as_ref().is_some_and(|details| details.is_pending() && details.scope == *self.scope)
        };
        let plans = self.list_starting_with(NAME_START).map_err(unlisted)?;
        if plans.iter().any(|(name, plan)| !name.starts_with(&self.stem) && is_meant(plan)) {
            return Err(failure(
                "this plan was made for another cluster: check --endpoints, or review this command first, without \
                 --apply",
            ));
        }
        Ok(())
    }

    /// Returns true if the pending plan with these revisions may have shown another cluster's values.
    /// The selection of the plan has reported a directory that cannot be read.
    pub(crate) fn needs_source(&self, to: i64, planned_at: i64) -> bool {
        let pending = self.pending().unwrap_or_default();
        let newest = pending.iter().rfind(|(plan, _)| plan.to == to && plan.planned_at == planned_at);
        newest.is_some_and(|(_, details)| details.has_foreign_source)
    }

    /// Returns the size of etcd's database at the revision `planned_at`, if a readable plan records it.
    pub(crate) fn etcd_bytes_at(&self, planned_at: i64) -> Option<i64> {
        let plans = self.list().ok()?.into_iter().map(|(_, plan)| plan);
        plans.filter(|plan| plan.planned_at == planned_at).filter_map(|plan| plan.details?.etcd_bytes).min()
    }

    fn typing_error(&self, plan: &Plan, details: &Details) -> ExitError {
        failure(format!(
            "no plan matches {} with this --to, but a similar plan of {} has not been applied: to apply that plan, pass \
             {} {}; otherwise review this command first, without --apply",
            self.scope,
            timestamp::format(details.unix_millis),
            details.scope,
            plan.flags()
        ))
    }

    /// Returns the recent unfinished plans that overlap this command's keys, oldest first.
    fn pending(&self) -> Result<Vec<(Plan, Details)>, ExitError> {
        let all = self.list().map_err(unlisted)?;
        let mut pending: Vec<_> = all.into_iter().filter_map(|(_, plan)| Some((plan.clone(), plan.details?))).collect();
        pending.retain(|(_, details)| details.is_pending() && details.scope.overlaps(self.scope));
        pending.sort_by_key(|(_, details)| details.unix_millis);
        Ok(pending)
    }

    fn load(&self) -> Result<Option<Plan>, ExitError> {
        let Some(path) = self.dir.as_ref().map(|dir| dir.join(&self.name)) else { return Ok(None) };
        unless_absent(read(&path)).map_err(|error| {
            failure(format!("cannot read the plan in {}: {error}; plan again without --apply", path.display()))
        })
    }

    /// Returns the cluster's plans with their file names.
    fn list(&self) -> io::Result<Vec<(String, Plan)>> {
        self.list_starting_with(&self.stem)
    }

    fn list_starting_with(&self, start: &str) -> io::Result<Vec<(String, Plan)>> {
        let mut plans = Vec::new();
        let Some(dir) = &self.dir else { return Ok(plans) };
        for entry in unless_absent(fs::read_dir(dir))?.into_iter().flatten() {
            let name = entry?.file_name().to_string_lossy().into_owned();
            if name.starts_with(start) {
                let path = dir.join(&name);
                let plan = read(&path).map_err(|error| io::Error::other(format!("{}: {error}", path.display())))?;
                plans.push((name, plan));
            }
        }
        Ok(plans)
    }

    pub(crate) fn save(&self, plan: &Plan) -> io::Result<()> {
        self.write(&self.name, plan)
    }

    /// Records `plan` as declined, before the operator is asked.
    pub(crate) fn propose(&self, plan: &Plan) -> io::Result<()> {
        self.write(&self.declined_name(plan), plan)
    }

    /// Reverses [`Plans::propose`].
    pub(crate) fn accept(&self, plan: &Plan) -> io::Result<()> {
        let Some(dir) = &self.dir else { return Ok(()) };
        unless_absent(fs::remove_file(dir.join(self.declined_name(plan)))).map(drop)
    }

    fn declined_name(&self, plan: &Plan) -> String {
        format!("{DECLINED_START}{}{}-{}", self.stem, plan.planned_at, &self.name[self.stem.len()..])
    }

    /// Fails if the operator has declined a plan for these keys, and has not reviewed `plan` since.
    /// If `is_named`, only a refusal of `plan` itself counts.
    pub(crate) fn check_not_declined(&self, plan: &Plan, is_named: bool) -> Result<(), ExitError> {
        let saved = self.list().map_err(unlisted)?.into_iter().map(|(_, other)| other);
        let reviews = saved.filter(|other| (other.to, other.planned_at) == (plan.to, plan.planned_at));
        let reviews = reviews.filter_map(|other| other.details).filter(|details| details.scope.covers(self.scope));
        let reviewed_millis = reviews.map(|details| details.unix_millis).max().unwrap_or(0);
        for (_, declined) in self.list_starting_with(&format!("{DECLINED_START}{}", self.stem)).map_err(unlisted)? {
            if let Some(details) = declined.details
                && details.scope.overlaps(self.scope)
                && details.unix_millis >= reviewed_millis
                && (!is_named || declined.planned_at == plan.planned_at)
            {
                return Err(failure(format!(
                    "a plan for {} was declined at {}: plan again, without --apply",
                    details.scope,
                    timestamp::format(details.unix_millis)
                )));
            }
        }
        Ok(())
    }

    /// Marks `plan` as finished, under every `--to` that has selected its revision.
    pub(crate) fn finish(&self, plan: &Plan) -> io::Result<()> {
        let finished = Plan { details: Some(self.details(true)), ..*plan };
        for (name, other) in self.list()? {
            let is_same = other.to == plan.to && other.planned_at <= plan.planned_at && !other.is_finished();
            if name == self.name || (is_same && other.details.is_some_and(|details| details.scope == *self.scope)) {
                self.write(&name, &finished)?;
            }
        }
        Ok(())
    }

    fn write(&self, name: &str, plan: &Plan) -> io::Result<()> {
        let dir = self.dir.as_ref().ok_or_else(|| io::Error::other("no home directory"))?;
        fs::DirBuilder::new().recursive(true).mode(0o700).create(dir)?;
        // A temporary file has mode 0600.
        let mut file = tempfile::NamedTempFile::new_in(dir)?;
        file.write_all(&serde_json::to_vec(plan)?)?;
        file.as_file().sync_all()?;
        file.persist(dir.join(name))?;
        fs::File::open(dir)?.sync_all()
    }
}

/// Checks a plan for a relative time that now means `to_millis`. Returns `None` if the plan was
/// finished before that time, and so belongs to an earlier incident.
fn check_relative(plan: Plan, to_millis: u64) -> Result<Option<Plan>, ExitError> {
    let valid_millis = age_millis(to_millis).clamp(VALID_MILLIS_MIN, VALID_MILLIS_MAX);
    match &plan.details {
        Some(details) if details.is_finished && details.unix_millis < to_millis => Ok(None),
        // A new plan could select a state between the mistake and its undo, and repeat the mistake.
        Some(details) if details.is_finished => Err(failure(format!(
            "the plan for this --to was applied at {}, and --to now means a time before that: plan again, without \
             --apply",
            timestamp::format(details.unix_millis)
        ))),
        Some(details) if age_millis(details.unix_millis) <= valid_millis => Ok(Some(plan)),
        _ => Err(outdated(&plan, "--to now means a later time")),
    }
}

fn unlisted(error: io::Error) -> ExitError {
    failure(format!("cannot read the saved plans: {error}; remove the file, or set XDG_STATE_HOME"))
}

fn outdated(plan: &Plan, reason: &str) -> ExitError {
    failure(format!(
        "the plan for this --to is outdated, because {reason}: plan again, without --apply; to run the old plan, pass {}",
        plan.flags()
    ))
}

/// A time in the future counts as old too, because the clock must have been changed.
fn age_millis(unix_millis: u64) -> u64 {
    Clock::system().unix_millis().abs_diff(unix_millis)
}

fn read(path: &Path) -> io::Result<Plan> {
    Ok(serde_json::from_slice(&fs::read(path)?)?)
}

fn unless_absent<T>(result: io::Result<T>) -> io::Result<Option<T>> {
    match result {
        Err(error) if matches!(error.kind(), io::ErrorKind::NotFound | io::ErrorKind::NotADirectory) => Ok(None),
        result => result.map(Some),
    }
}
