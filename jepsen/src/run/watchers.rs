//! The watchers of a run: one collector per member, which records every change, and the workload's
//! readers.

use std::collections::BTreeMap;
use std::sync::atomic::Ordering;
use std::time::Duration;

use super::state::RunState;
use crate::client::{Client, Watcher};
use crate::history::op::{Kv, Outcome, Range, Request};
use crate::history::stream::{Ended, Entry, Listing, Message, Stream, Watch};
use crate::workload::reader::{From, Reader};

/// Time limit for a watch to reach the final revision after the workload stops.
const SETTLE_MAX: Duration = Duration::from_secs(15);
/// Polling interval for the run's state while a stream is idle.
const TICK: Duration = Duration::from_millis(40);
/// Backoff after a broken stream or a failed list.
const BACKOFF: Duration = Duration::from_millis(100);
/// Page size of a list.
const PAGE: i64 = 11;
/// First process number of the readers.
const FIRST_READER_PROCESS: u32 = 20_000;
/// First process number of the collectors.
const FIRST_COLLECTOR_PROCESS: u32 = 25_000;
/// Maximum number of skipped revisions recorded per gap.
const SKIPPED_MAX: usize = 100_000;

/// The changes collected from one member.
#[derive(Default)]
pub struct Collected {
    /// Entries in revision order. A revision that the member skipped has an entry without events.
    pub entries: Vec<Entry>,
    /// Revisions that were compacted before this member delivered them. Other members may have
    /// delivered them.
    pub compacted: Vec<std::ops::Range<i64>>,
    /// The last stream, if it never reached the final revision.
    pub behind: Option<Stream>,
}

/// Collects every change from one member, from the run's first revision to its last.
pub async fn collect(client: Client, node: u32, run_state: RunState) -> Collected {
    let mut entries: BTreeMap<i64, Entry> = BTreeMap::new();
    let (mut collected, mut last) = (Collected::default(), run_state.base);
    let all = "\0".to_owned();
    loop {
        let watch = Watch {
            key: all.clone(),
            end: Some(all.clone()),
            start_revision: last + 1,
            fragment: true,
            ..Watch::default()
        };
        // Time without progress since the workload stopped.
        let mut still = Duration::ZERO;
        if let Ok(mut watcher) = client.watch(&watch, false).await {
            let mut response = Vec::new();
            loop {
                if run_state.settled_at().is_some_and(|head| last >= head) {
                    collected.entries = entries.into_values().collect();
                    return collected;
                }
                match tokio::time::timeout(TICK, watcher.next()).await {
                    Err(_) if run_state.overdue(SETTLE_MAX) => break,
                    Err(_) if run_state.settled_at().is_some() => still += TICK,
                    Err(_) => {}
                    Ok(Ok(Some(message))) if message.compact_revision > 0 => {
                        collected.compacted.push(last + 1..message.compact_revision);
                        last = last.max(message.compact_revision - 1);
                        break;
                    }
                    Ok(Ok(Some(message))) if !message.canceled => {
                        still = Duration::ZERO;
                        response.extend(message.events);
                        if message.fragment {
                            continue;
                        }
                        let t = run_state.now();
                        let empty = |rev| Entry { node, rev, t, events: Vec::new() };
                        let first = last + 1;
                        for event in response.drain(..) {
                            let rev = event.kv.mod_revision;
                            // The watch covers all keys and every revision has an event, so any gap
                            // was skipped.
                            for rev in (last + 1..rev).take(SKIPPED_MAX) {
                                entries.insert(rev, empty(rev));
                            }
                            last = last.max(rev);
                            entries.entry(rev).or_insert_with(|| empty(rev)).events.push(event);
                        }
                        if let Some(live) = &mut *run_state.live.lock() {
                            entries.range(first..).for_each(|(_, entry)| live.add_entry(entry));
                        }
                        run_state.collected.fetch_max(last, Ordering::Relaxed);
                    }
                    // The stream was cancelled, closed or broken.
                    Ok(_) => break,
                }
            }
        }
        if run_state.overdue(SETTLE_MAX) {
            let (id, process) = (run_state.streams.fetch_add(1, Ordering::Relaxed), FIRST_COLLECTOR_PROCESS + node);
            let watch = Watch { start_revision: last + 1, ..watch };
            let ended = Ended::Behind(still.as_millis() as u64);
            let opened = run_state.now();
            collected.behind = Some(Stream { id, process, node, opened, watch, ended, ..Stream::default() });
            collected.entries = entries.into_values().collect();
            return collected;
        }
        tokio::time::sleep(BACKOFF).await;
    }
}

/// Runs one reader until the run ends and returns its streams. A stream that breaks after the
/// workload has stopped is also resumed, so that the last changes are checked too.
pub async fn read(client: Client, node: u32, number: u32, reader: Reader, run_state: RunState) -> Vec<Stream> {
    let mut streams: Vec<Stream> = Vec::new();
    let mut next: Option<(i64, Option<u64>)> = None;
    loop {
        let mut listing = None;
        let (start_revision, resumes) = match (next.take(), reader.from) {
            (Some(next), _) => next,
            (None, From::List) => {
                let Some(list) = list(&client, &reader.watch).await else {
                    if run_state.overdue(SETTLE_MAX) {
                        return streams;
                    }
                    tokio::time::sleep(BACKOFF).await;
                    continue;
                };
                let start = list.rev + 1;
                listing = Some(list);
                (start, None)
            }
            (None, from) => (first(from, &run_state), None),
        };
        let watch = Watch { start_revision, ..reader.watch.clone() };
        let id = run_state.streams.fetch_add(1, Ordering::Relaxed);
        let process = FIRST_READER_PROCESS + number;
        let mut stream =
            Stream { id, process, node, opened: run_state.now(), watch, resumes, listing, ..Stream::default() };
        let mut is_done = false;
        let opened = match reader.is_congested && !run_state.stopped() {
            true => client.watch_congested(&stream.watch).await,
            false => client.watch(&stream.watch, reader.progress_interval_ms > 0).await,
        };
        match opened {
            Ok(watcher) => is_done = follow(watcher, &reader, &mut stream, &run_state).await,
            Err(error) => stream.ended = Ended::Broken(error.to_string()),
        }
        let canceled = stream.messages.iter().find(|message| message.canceled);
        let compacted = canceled.map_or(0, |message| message.compact_revision);
        next = match (compacted, reader.from) {
            // After a compaction, a reflector relists and a plain watch resumes at the compaction
            // revision.
            (1.., From::List) => None,
            (1.., _) => Some((compacted, None)),
            // Start from a compacted revision again. The retry at the oldest available revision
            // then races with the next compaction.
            (_, From::Compacted) => None,
            _ => Some((stream.shown().max(start_revision_of(&stream) - 1) + 1, Some(stream.id))),
        };
        // Back off, because a rejected watch would be rejected again immediately.
        let pauses = matches!(stream.ended, Ended::Broken(_)) || (canceled.is_some() && compacted == 0);
        let restarts = reader.from != From::Compacted || !run_state.stopped();
        streams.push(stream);
        if is_done || !restarts || run_state.overdue(SETTLE_MAX) {
            return streams;
        }
        if pauses {
            tokio::time::sleep(BACKOFF).await;
        }
    }
}

/// Returns the start revision of a stream, or 0 if it is unknown.
fn start_revision_of(stream: &Stream) -> i64 {
    match (stream.watch.start_revision, stream.messages.first()) {
        (0, Some(message)) if message.created => message.rev + 1,
        (start, _) => start,
    }
}

fn first(from: From, run_state: &RunState) -> i64 {
    let head = run_state.head.load(Ordering::Relaxed);
    match from {
        From::Now | From::List => 0,
        From::Past(revisions) => (head - revisions).max(run_state.base + 1),
        From::Future(revisions) => head + revisions,
        From::Compacted => run_state.base + 1,
    }
}

/// Reads a paginated list at one revision, as kube-apiserver does.
async fn list(client: &Client, watch: &Watch) -> Option<Listing> {
    let mut listing = Listing::default();
    let mut key = watch.key.clone();
    loop {
        let range = Range { key, end: watch.end.clone(), limit: PAGE, revision: listing.rev, ..Range::default() };
        let Outcome::Ok { out } = client.call(&Request::Range(range)).await else { return None };
        if listing.rev == 0 {
            listing.rev = out.rev;
        }
        let last = out.kvs.last().map(|kv: &Kv| format!("{}\0", kv.key));
        listing.kvs.extend(out.kvs);
        match last.filter(|_| out.more) {
            Some(behind) => key = behind,
            None => return Some(listing),
        }
    }
}

/// Records a stream's messages until it ends, is dropped or reaches the final revision. Returns
/// true if the reader is finished.
async fn follow(mut watcher: Watcher, reader: &Reader, stream: &mut Stream, run_state: &RunState) -> bool {
    let opened = tokio::time::Instant::now();
    let mut asked = opened;
    // After the workload stops: the latest revision delivered, and the time since it last advanced.
    let (mut newest, mut still) = (-1, Duration::ZERO);
    loop {
        if let Some(head) = run_state.settled_at() {
            let shown = stream.shown();
            if shown >= head {
                stream.settled = Some(head);
                return true;
            }
            if start_revision_of(stream) > head {
                // The watch starts after the run's final revision.
                return true;
            }
            if shown > newest {
                (newest, still) = (shown, Duration::ZERO);
            }
        }
        if run_state.overdue(SETTLE_MAX) {
            stream.ended = Ended::Behind(still.as_millis() as u64);
            return true;
        }
        let dropped = reader.drop_after_ms > 0 && opened.elapsed() > Duration::from_millis(reader.drop_after_ms);
        if dropped && !run_state.stopped() {
            return false;
        }
        let every = if run_state.stopped() { 100 } else { reader.progress_interval_ms };
        if every > 0 && asked.elapsed() > Duration::from_millis(every) {
            watcher.request_progress();
            asked = tokio::time::Instant::now();
        }
        match tokio::time::timeout(TICK, watcher.next()).await {
            Err(_) => still += TICK,
            Ok(Ok(Some(message))) => {
                let canceled = message.canceled;
                stream.messages.push(Message { t: run_state.now(), ..message });
                if canceled {
                    stream.ended = Ended::Canceled;
                    return false;
                }
            }
            Ok(Ok(None)) => {
                stream.ended = Ended::Broken("the stream ended".into());
                return false;
            }
            Ok(Err(error)) => {
                stream.ended = Ended::Broken(error.to_string());
                return false;
            }
        }
        if reader.slow_ms > 0 && !run_state.stopped() {
            tokio::time::sleep(Duration::from_millis(reader.slow_ms)).await;
        }
    }
}
