//! `kelson undo`: selects the plan and the earlier state, and reports what `writer` does with each
//! key that differs from that state.

use kelson::internal::backup::catalog::RestorePoint;
use serde_json::json;

use super::backoff::with_backoff;
use super::deletions::Deletions;
use super::namespace::Order;
use super::plan::{Plan, Plans};
use super::report::{self, Report};
use super::scan::{Differences, Source};
use super::scope::{ETCD_PREFIX, NAMESPACE, Scope};
use super::server::{self, ALLOW_STALL, Server};
use super::state::Origin;
use super::writer::{Options, Outcome, Writer};
use super::{FROM, Keys, Output, PREFIX, archive, failure, live, parse_point, warn};
use crate::args::{Command, ExitError, Matches, option, switch};
use crate::common::{KEY_FILE, KMS};
use crate::etcdctl::client::{Client, Settings};

/// Limits on the writes since a plan, which etcd reads under its write lock when the watch starts.
const ETCD_REVISIONS_MAX: i64 = 50_000;
const ETCD_GROWTH_BYTES_MAX: i64 = 64 << 20;

/// The `undo` command.
pub const COMMAND: Command = Command {
    name: "undo",
    usage: "KEY|--prefix PREFIX|--namespace NAME --to REVISION|TIME [--apply|--confirm]",
    long: "Writes an earlier state of a key or a prefix back to a kelson or etcd cluster, as new revisions.
Without --apply, it prints the plan and remembers its revision in ~/.local/state/kelson. Keys that
change after that revision are not overwritten. Keys whose lease has expired are listed and skipped.

--namespace restores a deleted Kubernetes namespace, including custom resources, while the control
plane runs. It leaves out Events, and the Pods that controllers create again.

Each key is written separately. To resume after an interruption, repeat the command. Exits
with status 3 if it skipped keys that changed after the plan or are too large to write.

With --write-out json (-w json), prints one JSON object per line.",
    example: "  kelson undo --prefix /app/ --to 1200
  kelson undo --prefix /app/ --to 1200 --apply
  kelson undo --prefix /app/ --to 2026-12-19T01:07:33Z --from /backup/kelson
  kelson undo --namespace shop --to '10m ago' --from /backup/kelson --confirm",
    flags: &[
        PREFIX,
        NAMESPACE,
        ETCD_PREFIX,
        option("to", "REVISION|TIME", "The state to write back. A time requires continuous backups in --from.")
            .required(),
        switch("apply", "Carry out the remembered plan, or a new plan if there is none for these keys."),
        switch("confirm", "Print the plan, and apply it if you type yes. This loads --from only once."),
        switch("delete-new", "Also delete the keys that were created after --to."),
        option("planned-at", "REVISION", "Use the plan that was made at this revision, such as on another machine."),
        FROM,
        switch("allow-other-cluster", "Accept a --from that another cluster wrote."),
        ALLOW_STALL,
        KEY_FILE,
        KMS,
    ],
    run: Some(|matches| Box::pin(run(matches))),
    ..Command::EMPTY
};

async fn run(matches: Matches) -> Result<(), ExitError> {
    let scope = Scope::new(&matches)?;
    let keys = scope.keys();
    let is_applying = matches.is_on("apply");
    if is_applying && matches.is_on("confirm") {
        return Err(failure("pass either --apply or --confirm"));
    }
    let mut point = parse_point("--to", matches.text("to"))?;
    let mut planned_at = matches.value("planned-at").map(parse_planned_at).transpose()?;
    let settings = Settings::new(&matches).await?;
    let output = Output::new(&settings)?;
    let mut client = settings.client(&settings.endpoints).await?;
    if !settings.matches.is_given("max-request-bytes") {
        // The server may have accepted values above the client's default limit.
        client.bytes_max[0] = usize::MAX;
    }
    let cluster_id = live::header(&client, &keys).await?.cluster_id;
    let server = server::identify(&client).await?;
    let has_source = matches.is_given(FROM.name);
    let has_foreign_source = has_source && matches.is_on("allow-other-cluster");
    let plans = Plans::new(cluster_id, &scope, matches.text("to"), server.etcd_bytes(), has_foreign_source);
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
            let revisions_since = check_plan_revision(&client, &keys, revision).await? - revision;
            if !matches.is_on(ALLOW_STALL.name) {
                check_watch_cost(&server, revisions_since, plans.etcd_bytes_at(revision))?;
            }
            deletions.insert(Deletions::after(revision, &keys)).read_during(&client, load).await?
        }
        None => load.await?,
    };
    let planned_at = match planned_at {
        Some(revision) => revision,
        None => live::header(&client, &keys).await?.revision,
    };
    let mut deletions = deletions.unwrap_or_else(|| Deletions::after(planned_at, &keys));
    let revision = source.revision();
    if is_applying && revision < planned_at && matches!(&source, Source::Archive(state) if state.ends_early) {
        return Err(failure(format!(
            "the backup may lack writes from before --to: review the plan first, or pass --to {revision}"
        )));
    }
    if is_applying && !has_source && plans.needs_source(revision, planned_at) {
        return Err(failure("the plan was made with --from and --allow-other-cluster: pass both again"));
    }

    let plan = saved.unwrap_or_else(|| plans.create(revision, planned_at));
    let deletes_new = matches.is_on("delete-new");
    let flags = plan.flags() + if deletes_new { " --delete-new" } else { "" };
    remember(&plans, &plan, &matches, &flags)?;
    output.print(
        || format!("Undo to revision {revision}, as planned at revision {planned_at}"),
        || json!({ "type": "plan", "to": revision, "planned_at": planned_at }),
    )?;

    let write_keys = async |is_applying: bool, deletions: &mut Deletions| {
        let mut report = Report::new(output);
        let mut add = |key: &[u8], outcome| report.add(key, outcome);
        let options = Options { planned_at, is_applying, deletes_new, is_finished: plan.is_finished() };
        let mut writer = Writer::new(&client, &keys, options, deletions, &mut add);
        if let Some(order) = &order {
            order.write(&mut writer, &source, &current).await?;
        } else {
            let mut differences = Differences::new(&keys, source.clone(), current.clone());
            writer.run(&mut differences, &|_| true).await?;
            report.has_keys = differences.has_found_keys();
        }
        if !report.has_keys {
            warn(&format!("{scope} matches no key, at revision {revision} or now"));
        }
        Ok::<_, ExitError>(report)
    };
    if !is_applying {
        let report = write_keys(false, &mut deletions).await?;
        report.finish(false, &flags)?;
        let has_writes = [Outcome::Restore, Outcome::Revert, Outcome::Delete].into_iter().any(|kind| report.has(kind));
        if !matches.is_on("confirm") || !has_writes {
            return Ok(());
        }
        deletions.read_during(&client, report::confirm()).await?;
    }
    let report = write_keys(true, &mut deletions).await.map_err(|ExitError { code, text }| {
        let reason = text.as_deref().unwrap_or("stdout is closed");
        ExitError::new(code, format!("{reason}\nThe undo is unfinished. Resume it with {flags}"))
    })?;
    // The same plan can write a key that was too large, once the limit has been raised.
    if !report.has(Outcome::TooLarge)
        && let Err(error) = plans.finish(&plan)
    {
        warn(&format!("cannot mark the plan as applied: {error}"));
    }
    report.finish(true, &flags)
}

/// Returns the saved plan that `--apply` refers to, and tells the operator what will be done.
fn select_plan(
    plans: &Plans<'_>,
    scope: &Scope,
    point: RestorePoint,
    planned_at: Option<i64>,
) -> Result<Option<Plan>, ExitError> {
    if let Some(revision) = planned_at {
        return plans.select_explicit(point, revision);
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
        return Err(failure(format!(
            "cannot remember plans ({error}): pass the --planned-at that the plan printed with its --to, or use --confirm"
        )));
    }
    warn(&format!("cannot remember the plan ({error}): to apply or resume it, you must pass {flags}"));
    Ok(())
}

fn parse_planned_at(text: &str) -> Result<i64, ExitError> {
    let revision = text.parse().ok().filter(|revision| *revision > 0);
    revision.ok_or_else(|| failure(format!("--planned-at must be the revision that a plan printed, not \"{text}\"")))
}

/// Returns the current revision. Fails unless the cluster can list the deletions after an earlier plan.
async fn check_plan_revision(client: &Client, keys: &Keys, revision: i64) -> Result<i64, ExitError> {
    let current = live::header(client, keys).await?.revision;
    let problem = if revision > current {
        "is in the future"
    } else if live::is_compacted(client, keys, revision).await? {
        "is compacted, which hides later deletions"
    } else {
        return Ok(current);
    };
    Err(failure(format!("the plan's revision {revision} {problem}: plan again, without --apply and --planned-at")))
}

/// Fails if a watch from an earlier plan would hold up etcd's writes.
fn check_watch_cost(server: &Server, revisions_since: i64, bytes_at_plan: Option<i64>) -> Result<(), ExitError> {
    let Server::Etcd { used_bytes } = server else { return Ok(()) };
    let growth_bytes = used_bytes.zip(bytes_at_plan).map_or(0, |(now, earlier)| now.saturating_sub(earlier));
    if revisions_since > ETCD_REVISIONS_MAX || growth_bytes > ETCD_GROWTH_BYTES_MAX {
        return Err(failure(format!(
            "etcd would accept no write while it reads the {revisions_since} revisions since this plan: plan again with \
             --confirm, or pass --allow-stall"
        )));
    }
    Ok(())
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
