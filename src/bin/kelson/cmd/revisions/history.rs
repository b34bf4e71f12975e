//! `kelson history`: lists the versions of one key, including its deletions.

use kelson::internal::backup::catalog::RestorePoint;
use kelson::proto::Record;
use serde_json::json;

use super::archive::{self, Archive};
use super::live::{self, Events};
use super::{FROM, INCOMPLETE, Keys, Output, failure, point_arg, record_json, warn};
use crate::args::{Command, ExitError, Matches};
use crate::common::{KEY_FILE, KMS, plural};
use crate::etcdctl::client::{Client, Settings};

/// The `history` command.
pub const COMMAND: Command = Command {
    name: "history",
    usage: "KEY [FROM [TO]]",
    long: "Lists the versions and deletions of a key in a kelson or etcd cluster, oldest first. The list starts
with the version that was current at revision FROM, by default the oldest revision that is not
compacted. With --from, no cluster is contacted, and continuous backups also accept times.

With --write-out json (-w json), prints one JSON object per line.",
    example: "  kelson history /app/config
  kelson history /app/config --from /backup/kelson 2026-12-19T01:00:00Z",
    flags: &[FROM, KEY_FILE, KMS],
    run: Some(|matches| Box::pin(run(matches))),
    ..Command::EMPTY
};

struct Query {
    keys: Keys,
    from: Option<RestorePoint>,
    to: RestorePoint,
    output: Output,
}

async fn run(matches: Matches) -> Result<(), ExitError> {
    matches.reject_args_after(3).map_err(failure)?;
    let key = matches.args.first().filter(|key| !key.is_empty());
    let keys = Keys::single(key.ok_or_else(|| failure("missing required argument KEY"))?);
    let (from, to) = (point_arg(&matches, 1, "FROM")?, point_arg(&matches, 2, "TO")?.unwrap_or(RestorePoint::Newest));
    let settings = Settings::new(&matches).await?;
    let query = Query { keys: keys.clone(), from, to, output: Output::new(&settings)? };
    match matches.is_given(FROM.name) {
        true => archive::read(&matches, &keys, |archive| list_archive(archive, query)).await,
        false => list_cluster(&settings.client(&settings.endpoints).await?, query).await,
    }
}

async fn list_cluster(client: &Client, Query { keys, from, to, output }: Query) -> Result<(), ExitError> {
    let last = live::resolve(client, &keys, to).await?;
    let first = match from {
        Some(point) => live::resolve(client, &keys, point).await?,
        None => live::oldest_revision(client, &keys, last).await?,
    };
    let mut list = List::new(first, last, output)?;
    if let Some(record) = live::get(client, &keys.key, first).await? {
        list.add(&record)?;
    }
    // If the key exists, its last event ends the watch without a progress notification.
    let end = live::get(client, &keys.key, last).await?.map_or(last, |record| record.mod_revision());
    Events::after(first - 1, &keys, None).read_to(client, end, |record| list.add(record)).await?;
    list.finish()
}

fn list_archive(mut archive: Archive, Query { keys, from, to, output }: Query) -> Result<(), ExitError> {
    archive.select_timeline(to)?;
    let revision = |point| archive.state(point).map(|state| state.revision);
    let (first, last) = (from.map_or(Ok(1), revision)?, revision(to)?);
    let mut list = List::new(first, last, output)?;
    // The first revision that no state has covered yet.
    let mut next = first;
    archive.walk(first, last, &mut |view| {
        if view.revision() < next {
            return Ok(());
        }
        let start = next.max(view.compact_revision());
        if from.is_none() && next == first {
            list.first = start;
        } else if start > next {
            warn(&format!("revisions {next} to {} are missing from the backup", start - 1));
            list.is_complete = false;
        }
        view.range(&keys.at(start)).map_err(failure)?.kvs.iter().try_for_each(|record| list.add(record))?;
        let batches = view.history_of_keys(&[&keys.key], view.compact_revision().max(start - 1), last);
        let batches = batches.expect("the range starts after the compacted revision");
        next = view.revision() + 1;
        batches.iter().flat_map(|batch| &batch.changes).try_for_each(|change| list.add(&change.record))
    })?;
    list.finish()
}

/// Prints each version once, although a range read and the events after it may overlap.
struct List {
    first: i64,
    last: i64,
    output: Output,
    printed_revision: i64,
    count: u64,
    is_complete: bool,
}

impl List {
    fn new(first: i64, last: i64, output: Output) -> Result<Self, ExitError> {
        if first > last {
            return Err(failure(format!("FROM (revision {first}) is after TO (revision {last})")));
        }
        Ok(Self { first, last, output, printed_revision: 0, count: 0, is_complete: true })
    }

    fn add(&mut self, record: &Record) -> Result<(), ExitError> {
        let revision = record.mod_revision();
        if revision <= self.printed_revision || revision > self.last {
            return Ok(());
        }
        self.printed_revision = revision;
        self.count += 1;
        match record.version() {
            0 => self.output.print(
                || format!("revision {revision}  deleted"),
                || json!({ "type": "delete", "revision": revision }),
            ),
            version => self.output.print(
                || format!("revision {revision}  version {version}  {}", self.output.value_and_lease(record)),
                || json!({ "type": "put", "revision": revision, "kv": record_json(record) }),
            ),
        }
    }

    fn finish(self) -> Result<(), ExitError> {
        let Self { first, last, output, count, is_complete, .. } = self;
        output.print(
            || format!("Searched revisions {first} to {last}: {}", plural(count, "change")),
            || json!({ "type": "summary", "from": first, "to": last, "changes": count, "complete": is_complete }),
        )?;
        if is_complete { Ok(()) } else { Err(ExitError::new(INCOMPLETE, "the list may lack versions")) }
    }
}
