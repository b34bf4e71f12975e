//! `kelson undo`: selects the plan and the earlier state, and reports what `writer` does with each
//! key that differs from that state.

use std::collections::BTreeMap;

use kelson::internal::backup::catalog::RestorePoint;
use serde_json::json;

use super::backoff::with_backoff;
use super::deletions::Deletions;
use super::namespace::Order;
use super::plan::{Plan, Plans};
use super::scan::{Differences, Source};
use super::scope::{ETCD_PREFIX, NAMESPACE, Scope};
use super::state::Origin;
use super::writer::{Options, Outcome, Writer};
use super::{FROM, INCOMPLETE, Keys, Output, PREFIX, archive, base64, failure, live, parse_point, server, warn};
use crate::args::{Command, ExitError, Matches, option, switch};
use crate::common::{KEY_FILE, KMS, plural};
use crate::etcdctl::client::{Client, Settings};

/// The `undo` command.
pub const COMMAND: Command = Command {
    name: "undo",
    usage: "--prefix PREFIX|--namespace NAME --to REVISION|TIME [--apply]",
    long: "Writes an earlier state of a prefix back to a kelson or etcd cluster, as new revisions. Without
--apply, it prints the plan and remembers its revision in ~/.local/state/kelson. Keys that change
after that revision are not overwritten. Keys whose lease has expired are listed and skipped.

--namespace restores a deleted Kubernetes namespace, including custom resources, while the control
plane runs. It leaves out Events, and the Pods that controllers create again.

Each key is written separately. To resume after an interruption, repeat the command. Exits
with status 3 if it skipped keys that changed after the plan or are too large to write.

With --write-out json (-w json), prints one JSON object per line.",
    example: "  kelson undo --prefix /app/ --to 1200
  kelson undo --prefix /app/ --to 1200 --apply
  kelson undo --prefix /app/ --to 2026-12-19T01:07:33Z --from /backup/kelson
  kelson undo --namespace shop --to '10m ago' --from /backup/kelson",
    flags: &[
        PREFIX,
        NAMESPACE,
        ETCD_PREFIX,
        option("to", "REVISION|TIME", "The state to write back. A time requires continuous backups in --from.")
            .required(),
        switch("apply", "Carry out the remembered plan, or a new plan if there is none for these keys."),
        switch("delete-new", "Also delete the keys that were created after --to."),
        option("planned-at", "REVISION", "Use the plan that was made at this revision, such as on another machine."),
        FROM,
        switch("allow-other-cluster", "Accept a --from that another cluster wrote."),
        KEY_FILE,
        KMS,
    ],
    args: Some(0),
    run: Some(|matches| Box::pin(run(matches))),
    ..Command::EMPTY
};

async fn run(matches: Matches) -> Result<(), ExitError> {
    let scope = Scope::new(&matches)?;
    let keys = scope.keys();
    let is_applying = matches.is_on("apply");
    let mut point = parse_point("--to", matches.text("to"))?;
    let mut planned_at = matches.value("planned-at").map(parse_planned_at).transpose()?;
    let settings = Settings::new(&matches).await?;
    let output = Output::new(&settings)?;
    let mut client = settings.client(&settings.endpoints).await?;
    if !settings.matches.is_given("max-request-bytes") {
        // The server may have accepted values above the client's default limit.
        client.bytes_max[0] = usize::MAX;
    }
    let plans = Plans::new(live::header(&client, &keys).await?.cluster_id, &scope, matches.text("to"));
    server::identify(&client).await?;
    let saved = if is_applying { select_plan(&plans, &scope, point, planned_at)? } else { None };
    if let Some(plan) = &saved {
        point = RestorePoint::Revision(plan.to);
        planned_at = Some(plan.planned_at);
    }

    let current = Source::Cluster(&client, 0);
    let load = async {
        let source = open_source(&matches, &client, &keys, point).await?;
        let order = match scope.namespace {
            Some(_) => Some(Order::read(&scope, &source, &current).await?),
            None => None,
        };
        Ok::<_, ExitError>((source, order))
    };
    // Loading a backup can take longer than the cluster retains a revision. So the watch of an
    // earlier plan starts before the load, and a new plan takes its revision after the load.
    let mut deletions = None;
    let (source, order) = match planned_at {
        Some(revision) => {
            check_plan_revision(&client, &keys, revision).await?;
            deletions.insert(Deletions::after(revision, &keys)).read_during(&client, load).await?
        }
        None => load.await?,
    };
    let planned_at = match planned_at {
        Some(revision) => revision,
        None => live::header(&client, &keys).await?.revision,
    };
    let deletions = deletions.unwrap_or_else(|| Deletions::after(planned_at, &keys));
    let revision = source.revision();
    if is_applying && revision < planned_at && matches!(&source, Source::Archive(state) if state.ends_early) {
        return Err(failure(format!(
            "the backup may lack writes from before --to: review the plan first, or pass --to {revision}"
        )));
    }

    let plan = saved.unwrap_or_else(|| plans.create(revision, planned_at));
    let deletes_new = matches.is_on("delete-new");
    let flags = plan.flags() + if deletes_new { " --delete-new" } else { "" };
    remember(&plans, &plan, &matches, &flags)?;
    output.print(
        || format!("Undo to revision {revision}, as planned at revision {planned_at}"),
        || json!({ "type": "plan", "to": revision, "planned_at": planned_at }),
    )?;

    let mut report = Report { output, counts: BTreeMap::new() };
    let mut add = |key: &[u8], outcome| report.add(key, outcome);
    let options = Options { planned_at, is_applying, deletes_new, is_finished: plan.is_finished() };
    let mut writer = Writer::new(&client, &keys, options, deletions, &mut add);
    let result = match order {
        Some(order) => order.write(&mut writer, &source, &current).await.map(|()| true),
        None => {
            let mut differences = Differences::new(&keys, source, current);
            writer.run(&mut differences, &|_| true).await.map(|()| differences.has_found_keys())
        }
    };
    let has_keys = match result {
        Err(ExitError { code, text }) if is_applying => {
            let reason = text.as_deref().unwrap_or("stdout is closed");
            return Err(ExitError::new(code, format!("{reason}\nThe undo is unfinished. Resume it with {flags}")));
        }
        result => result?,
    };
    if !has_keys {
        warn(&format!("{scope} matches no key, at revision {revision} or now"));
    }
    // The same plan can write a key that was too large, once the limit has been raised.
    if is_applying
        && !report.counts.contains_key(&Outcome::TooLarge)
        && let Err(error) = plans.finish(&plan)
    {
        warn(&format!("cannot mark the plan as applied: {error}"));
    }
    report.finish(is_applying, has_keys, &flags)
}

/// Returns the saved plan that `--apply` refers to, and tells the operator what will be done.
fn select_plan(
    plans: &Plans<'_>,
    scope: &Scope,
    point: RestorePoint,
    planned_at: Option<i64>,
) -> Result<Option<Plan>, ExitError> {
    if let Some(revision) = planned_at {
        return plans.check_explicit(revision).map(|()| None);
    }
    let plan = plans.select(point)?;
    match &plan {
        Some(plan) if plan.is_finished() => {
            warn(
                "this plan has been applied, so no key is restored; to undo later changes, plan again without --apply",
            );
        }
        Some(plan) if matches!(point, RestorePoint::Time(_)) => {
            warn(&format!("--to means revision {}, as planned; to update it, plan again without --apply", plan.to));
        }
        Some(_) => {}
        // An unset shell variable must not roll back the whole keyspace.
        None if scope.prefix.is_empty() => {
            return Err(failure("an empty --prefix selects all keys: review the plan first, without --apply"));
        }
        None => warn("no plan was found, so a new one is applied without review"),
    }
    Ok(plan)
}

fn remember(plans: &Plans<'_>, plan: &Plan, matches: &Matches, flags: &str) -> Result<(), ExitError> {
    let Err(error) = plans.save(plan) else { return Ok(()) };
    // An earlier plan would be lost too, and with it the protection of later writes.
    if matches.is_on("apply") && !matches.is_given("planned-at") {
        return Err(failure(format!("cannot remember plans ({error}): pass the --planned-at that the plan printed")));
    }
    warn(&format!("cannot remember the plan ({error}): to apply or resume it, you must pass {flags}"));
    Ok(())
}

fn parse_planned_at(text: &str) -> Result<i64, ExitError> {
    let revision = text.parse().ok().filter(|revision| *revision > 0);
    revision.ok_or_else(|| failure(format!("--planned-at must be the revision that a plan printed, not \"{text}\"")))
}

/// Fails unless the cluster can list the deletions after the revision of an earlier plan.
async fn check_plan_revision(client: &Client, keys: &Keys, revision: i64) -> Result<(), ExitError> {
    let current = live::header(client, keys).await?.revision;
    let problem = if revision > current {
        "is in the future"
    } else if live::is_compacted(client, keys, revision).await? {
        "is compacted, which hides later deletions"
    } else {
        return Ok(());
    };
    Err(failure(format!("the plan's revision {revision} {problem}: plan again, without --apply and --planned-at")))
}

async fn open_source<'a>(
    matches: &Matches,
    client: &'a Client,
    keys: &Keys,
    point: RestorePoint,
) -> Result<Source<'a>, ExitError> {
    if !matches.is_given(FROM.name) {
        return Ok(Source::Cluster(client, live::resolve(client, keys, point).await?));
    }
    let [state] = archive::read(matches, keys, move |archive| archive.states([point])).await?;
    if !matches.is_on("allow-other-cluster") {
        let header = live::header(client, keys).await?;
        let has_same_id = match &state.origin {
            Origin::Cluster(id) => *id == header.cluster_id,
            Origin::Members(ids) => {
                let response = with_backoff(|| client.real_members()).await.map_err(failure)?;
                response.members.iter().any(|member| ids.contains(&member.id))
            }
        };
        if !has_same_id || state.revision > header.revision {
            let evidence = if has_same_id { "its revision is ahead" } else { "the IDs differ" };
            return Err(failure(format!(
                "--from belongs to another cluster ({evidence}): check --endpoints, or pass --allow-other-cluster"
            )));
        }
    }
    Ok(Source::Archive(state))
}

struct Report {
    output: Output,
    counts: BTreeMap<Outcome, u64>,
}

impl Report {
    fn add(&mut self, key: &[u8], outcome: Outcome) -> Result<(), ExitError> {
        *self.counts.entry(outcome).or_default() += 1;
        let (name, note) = describe(outcome);
        self.output.print(
            || format!("{name:<9} {}{note}", self.output.quote(key)),
            || json!({ "type": name, "key": base64(key) }),
        )
    }

    fn finish(&self, is_applying: bool, has_keys: bool, flags: &str) -> Result<(), ExitError> {
        let skipped: u64 = [Outcome::Conflict, Outcome::TooLarge].iter().filter_map(|kind| self.counts.get(kind)).sum();
        let counts = || self.counts.iter().map(|(outcome, count)| (describe(*outcome).0, *count));
        let list = counts().map(|(name, count)| format!("{name} {count}")).collect::<Vec<_>>().join(", ");
        let counts: BTreeMap<_, _> = counts().collect();
        self.output.print(
            || match is_applying {
                _ if !has_keys => "Nothing to undo: no key has this prefix".to_owned(),
                _ if list.is_empty() => "Nothing to undo: no key differs".to_owned(),
                true => format!("Applied: {list}"),
                false => format!("Planned: {list}\nNothing was changed. To apply this plan, pass {flags}"),
            },
            || json!({ "type": "summary", "applied": is_applying, "complete": skipped == 0, "counts": counts }),
        )?;
        if is_applying && skipped > 0 {
            let reason = format!("skipped {}: to review, plan again without --apply", plural(skipped, "key"));
            return Err(ExitError::new(INCOMPLETE, reason));
        }
        Ok(())
    }
}

/// Returns an outcome's name, and the note that follows the key in text output.
fn describe(outcome: Outcome) -> (&'static str, &'static str) {
    match outcome {
        Outcome::Restore => ("restore", ""),
        Outcome::Revert => ("revert", ""),
        Outcome::Delete => ("delete", ""),
        Outcome::Keep => ("keep", " (created since; see --delete-new)"),
        Outcome::Expired => ("expired", " (skipped: its lease has expired)"),
        Outcome::Conflict => ("conflict", " (skipped: changed after the plan was made)"),
        Outcome::TooLarge => ("too-large", " (skipped: its transaction exceeds --max-request-bytes)"),
    }
}
