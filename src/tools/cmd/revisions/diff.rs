//! `kelson diff`: shows the keys of a prefix that differ between two revisions.

use kelson_base::proto::Record;
use kelson_server::backup::catalog::RestorePoint;
use serde_json::json;

use super::readable::{READABLE, Readable, SHOW_SECRETS, changed_lines, indent};
use super::scan::{Difference, Differences, Source};
use super::state::check_end;
use super::{FROM, Keys, Output, PREFIX, archive, base64, failure, live, point_arg, record_json, warn};
use crate::args::{Command, ExitError, Matches};
use crate::common::{KEY_FILE, KMS};
use crate::connect::settings::Settings;

/// The `diff` command.
pub(crate) const COMMAND: Command = Command {
    name: "diff",
    usage: "--prefix PREFIX FROM [TO]",
    long: "Shows the keys that were added, changed or deleted between two revisions of a kelson or etcd
cluster. TO defaults to the latest revision. With --from, no cluster is contacted, and continuous
backups also accept times.

With --write-out json (-w json), prints one JSON object per line.",
    example: "  kelson diff --prefix /app/ 1200
  kelson diff --prefix /app/ --from /backup/kelson 2026-12-19T01:00:00Z 2026-12-19T02:00:00Z",
    flags: &[PREFIX.required(), FROM, READABLE, SHOW_SECRETS, KEY_FILE, KMS],
    run: Some(|matches| Box::pin(run(matches))),
    ..Command::EMPTY
};

async fn run(matches: Matches) -> Result<(), ExitError> {
    matches.reject_args_after(2).map_err(failure)?;
    let from = point_arg(&matches, 0, "FROM")?.ok_or_else(|| failure("missing required argument FROM"))?;
    let to = point_arg(&matches, 1, "TO")?.unwrap_or(RestorePoint::Newest);
    let settings = Settings::new(&matches).await?;
    let (keys, output) = (Keys::prefix(&matches), Output::new(&settings)?);
    let readable = Readable::new(&settings.matches);
    if matches.is_given(FROM.name) {
        let states = archive::read(&matches, &keys, move |archive| archive.states([from, to])).await?;
        states.iter().try_for_each(|state| check_end(state.early_end_unix_millis))?;
        return compare(&keys, states.map(Source::Archive), output, readable.as_ref()).await;
    }
    let client = settings.client(&settings.endpoints).await?;
    let revisions = [live::resolve(&client, &keys, from).await?, live::resolve(&client, &keys, to).await?];
    compare(&keys, revisions.map(|revision| Source::Cluster(&client, revision)), output, readable.as_ref()).await
}

async fn compare(
    keys: &Keys,
    [old, new]: [Source<'_>; 2],
    output: Output,
    readable: Option<&Readable>,
) -> Result<(), ExitError> {
    let (from, to) = (old.revision(), new.revision());
    let mut differences = Differences::new(keys, old, new);
    let [mut added, mut changed, mut deleted] = [0_u64; 3];
    while let Some(difference) = differences.next().await? {
        let (kind, count) = match difference {
            Difference { old: None, .. } => ("added", &mut added),
            Difference { new: None, .. } => ("deleted", &mut deleted),
            _ => ("changed", &mut changed),
        };
        *count += 1;
        let (key, old, new) = (difference.key(), difference.old.as_ref(), difference.new.as_ref());
        output.print(
            || format!("{kind:<7} {}{}", output.quote(key), values(&difference, output, readable)),
            || json!({ "type": kind, "key": base64(key), "old": old.map(record_json), "new": new.map(record_json) }),
        )?;
    }
    if !differences.has_found_keys() {
        warn("no key has this prefix at either revision: check --prefix");
    }
    output.print(
        || format!("From revision {from} to {to}: {added} added, {changed} changed, {deleted} deleted"),
        || json!({ "type": "summary", "from": from, "to": to, "added": added, "changed": changed, "deleted": deleted }),
    )
}

/// Formats the lines below a key.
fn values(difference: &Difference, output: Output, readable: Option<&Readable>) -> String {
    let yaml = |record: &Option<Record>| readable?.yaml(record.as_ref()?);
    // Each side falls back on its own, so that a Secret stays masked beside an unknown value.
    let side = |margin, yaml: Option<String>, record: &Option<Record>| {
        let text = yaml.or_else(|| record.as_ref().map(|record| output.value_and_lease(record)));
        text.map(|text| indent(margin, &text)).unwrap_or_default()
    };
    match (yaml(&difference.old), yaml(&difference.new)) {
        (Some(old), Some(new)) => changed_lines(&old, &new),
        (old, new) => side("  - ", old, &difference.old) + &side("  + ", new, &difference.new),
    }
}
