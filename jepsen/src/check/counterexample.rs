//! Counterexample minimization: removes operations from a history while the checker still reports
//! the same anomaly.
//!
//! Two anomalies are the same if they have the same name and share an operation. Cycles must have
//! exactly the same operations. Witnesses are kept, such as the reads that establish a version
//! order and the writes they observed, because the anomaly disappears without them.
//!
//! For watches, whole streams are removed first, then responses and single events. Removal creates
//! gaps that the checker also reports, so a watch anomaly must match in name, stream and text.

use std::collections::BTreeSet;
use std::time::{Duration, Instant};

use super::finding::{Anomaly, Finding};
use crate::history::op::{Op, Request};
use crate::history::stream::{Message, Stream};
use crate::shrink::greedy;

/// Maximum number of checker runs per minimization.
const TRIALS_MAX: usize = 3000;
/// Time limit for minimizing one anomaly.
const TIME_MAX: Duration = Duration::from_secs(8);
/// Maximum size of a useful counterexample. Above it, reports show the anomaly's own operations
/// instead.
const COUNTEREXAMPLE_OPS_MAX: usize = 60;

/// Minimizes the history for the first anomaly that names operations, and stores the result in its
/// `piece`.
pub fn find(ops: &[Op], finding: &mut Finding, check: impl Fn(&[Op]) -> Finding) {
    let Some(anomaly) = finding.anomalies.iter_mut().find(|anomaly| !anomaly.operations.is_empty()) else { return };
    let started = Instant::now();
    // Candidates hold references, because `greedy` keeps building them after the time limit.
    let mut part: Vec<&Op> = ops.iter().filter(|op| !matches!(op.request, Request::Status)).collect();
    let named: BTreeSet<u64> = anomaly.operations.iter().copied().collect();
    // Keep the Status samples only if the anomaly is about them.
    if !part.iter().any(|op| named.contains(&op.id)) {
        part = ops.iter().collect();
    }
    let fails = |part: &[&Op]| {
        if started.elapsed() >= TIME_MAX {
            return false;
        }
        // Skip the checker if the anomaly's own operations have been removed.
        let there: BTreeSet<u64> = part.iter().map(|op| op.id).filter(|id| named.contains(id)).collect();
        let enough = if anomaly.cycle.is_empty() { !there.is_empty() } else { there.len() == named.len() };
        enough
            && check(&part.iter().copied().cloned().collect::<Vec<_>>())
                .anomalies
                .iter()
                .any(|other| is_same(anomaly, other))
    };
    let piece = match fails(&part) {
        true => greedy(&part, TRIALS_MAX, fails),
        false => Vec::new(),
    };
    if piece.len() <= COUNTEREXAMPLE_OPS_MAX {
        anomaly.piece = piece.iter().map(|op| op.id).collect();
    }
}

/// A removable item: stream index, response index, and event index if the response has events.
type Sent = (usize, usize, Option<usize>);

/// Minimizes the streams for the first anomaly that names one, and stores the result in its
/// `watched`.
pub fn find_watched(streams: &[Stream], finding: &mut Finding, check: impl Fn(&[Stream]) -> Finding) {
    let Some(anomaly) = finding.anomalies.iter_mut().find(|anomaly| !anomaly.streams.is_empty()) else { return };
    let started = Instant::now();
    let fails = |part: &[Stream]| {
        let named = anomaly.streams.iter().all(|id| part.iter().any(|stream| stream.id == *id));
        let says = |other: &Anomaly| {
            (&other.name, &other.streams, &other.text) == (&anomaly.name, &anomaly.streams, &anomaly.text)
        };
        named && started.elapsed() < TIME_MAX && check(part).anomalies.iter().any(says)
    };
    // Most checks need only one stream. A reflector's cache also depends on the reader's earlier
    // streams.
    let alone: Vec<Stream> = streams.iter().filter(|stream| anomaly.streams.contains(&stream.id)).cloned().collect();
    let reader = |stream: &&Stream| alone.iter().any(|one| one.process == stream.process);
    let readers: Vec<Stream> = streams.iter().filter(reader).cloned().collect();
    let Some(part) = [&alone[..], &readers, streams].into_iter().find(|part| fails(part)) else { return };
    let part = greedy(part, TRIALS_MAX, fails);
    let sent: Vec<Sent> = (0..).zip(&part).flat_map(|(place, stream)| sent(place, stream)).collect();
    let left = greedy(&sent, TRIALS_MAX, |sent| started.elapsed() < TIME_MAX && fails(&only(&part, sent)));
    if left.len() <= COUNTEREXAMPLE_OPS_MAX {
        anomaly.watched = only(&part, &left);
    }
}

/// Lists a stream's removable items, which excludes the create response.
fn sent(place: usize, stream: &Stream) -> Vec<Sent> {
    let messages = (0..).zip(&stream.messages).filter(|(_, message)| !message.created);
    let events = |(at, message): (usize, &Message)| match message.events.len() {
        0 => vec![(place, at, None)],
        count => (0..count).map(|event| (place, at, Some(event))).collect(),
    };
    messages.flat_map(events).collect()
}

/// Returns copies of the streams with only their create responses and the items in `sent`, in
/// order.
fn only(streams: &[Stream], sent: &[Sent]) -> Vec<Stream> {
    let mut all = Vec::new();
    for (place, stream) in (0..).zip(streams) {
        let created = stream.messages.iter().filter(|message| message.created);
        let mut messages: Vec<Message> = created.cloned().collect();
        for of in sent.iter().filter(|(of, ..)| *of == place).collect::<Vec<_>>().chunk_by(|a, b| a.1 == b.1) {
            let message = &stream.messages[of[0].1];
            let events = of.iter().filter_map(|(_, _, event)| event.map(|event| message.events[event].clone()));
            messages.push(Message { events: events.collect(), ..message.clone() });
        }
        all.push(Stream { messages, ..stream.clone() });
    }
    all
}

fn is_same(anomaly: &Anomaly, other: &Anomaly) -> bool {
    let ids = |anomaly: &Anomaly| anomaly.operations.iter().copied().collect::<BTreeSet<u64>>();
    let (a, b) = (ids(anomaly), ids(other));
    anomaly.name == other.name && if anomaly.cycle.is_empty() { !a.is_disjoint(&b) } else { a == b }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::check::judge::{explain, judge};
    use crate::simulate::{Bug, Options, simulate};
    use crate::workload::Kind;

    /// Injects `bug` and returns the history's length and the first minimized anomaly from
    /// `checker`.
    fn piece(kind: Kind, bug: Bug, checker: &str) -> (usize, Anomaly) {
        for seed in 1..20 {
            let (history, _) = simulate(Options { bug: Some(bug), ..Options::new(kind, seed, 600) });
            let mut findings = judge(&history);
            findings.retain(|finding| finding.checker == checker);
            explain(&mut findings, &history);
            let mut found = findings.iter().flat_map(|one| &one.anomalies);
            if let Some(anomaly) = found.find(|one| !one.piece.is_empty()) {
                return (history.ops.len(), anomaly.clone());
            }
        }
        panic!("no minimized counterexample for {kind:?} with {bug:?}");
    }

    #[test]
    fn long_history_shrinks_to_few_operations() {
        // A list's version order depends on the writers of all its elements.
        for (kind, checker, most) in [(Kind::Append, "append", COUNTEREXAMPLE_OPS_MAX), (Kind::Register, "search", 12)]
        {
            let (all, anomaly) = piece(kind, Bug::StaleRead, checker);
            assert!(all >= 500 && anomaly.piece.len() <= most, "{checker}: {} of {all}", anomaly.piece.len());
            let shared = anomaly.operations.iter().filter(|id| anomaly.piece.contains(id)).count();
            assert!(shared > 0, "{checker}: {anomaly:?}");
        }
    }

    /// Corrupts one stream with `plant`. Returns the total event count and the first minimized
    /// anomaly from `checker`.
    fn watched(kind: Kind, checker: &str, plant: impl Fn(&mut Stream) -> bool) -> (usize, Anomaly) {
        let (mut history, _) = simulate(Options::new(kind, 3, 600));
        assert!(history.streams.iter_mut().any(plant), "no stream is suitable for the mutation");
        let mut findings = judge(&history);
        findings.retain(|finding| finding.checker == checker);
        explain(&mut findings, &history);
        let all = history.streams.iter().flat_map(|stream| &stream.messages);
        (all.map(|message| message.events.len()).sum(), findings.remove(0).anomalies.remove(0))
    }

    fn events(anomaly: &Anomaly) -> Vec<i64> {
        let messages = anomaly.watched.iter().flat_map(|stream| &stream.messages);
        messages.flat_map(|message| &message.events).map(|event| event.kv.mod_revision).collect()
    }

    #[test]
    fn wrong_value_shrinks_to_one_event() {
        let (all, anomaly) = watched(Kind::Watch, "watch", |stream| {
            // Avoid transactions, because all of their events would be kept.
            let alone = stream.messages.iter_mut().filter(|message| message.events.len() == 1);
            let late = alone.flat_map(|message| &mut message.events).nth(10);
            late.map(|event| event.kv.value.push('!')).is_some()
        });
        assert!(all > 1000 && anomaly.name == "wrong-event", "{all}: {anomaly:?}");
        assert_eq!((anomaly.watched.len(), events(&anomaly).len()), (1, 1), "{:?}", anomaly.watched);
        assert!(anomaly.text.contains(&events(&anomaly)[0].to_string()), "{anomaly:?}");
    }

    #[test]
    fn skipped_revision_shrinks_to_its_neighbours() {
        let (_, anomaly) = watched(Kind::Watch, "watch", |stream| {
            let Some(skipped) = stream.messages.iter().flat_map(|message| &message.events).nth(20) else {
                return false;
            };
            let revision = skipped.kv.mod_revision;
            for message in &mut stream.messages {
                message.events.retain(|event| event.kv.mod_revision != revision);
            }
            stream.messages.retain(|message| !message.events.is_empty() || message.created);
            true
        });
        assert_eq!(anomaly.name, "skipped-event", "{anomaly:?}");
        let revisions: std::collections::BTreeSet<i64> = events(&anomaly).into_iter().collect();
        assert!((1..=2).contains(&revisions.len()), "{revisions:?}: {}", anomaly.text);
        assert!(anomaly.watched[0].messages[0].created);
    }

    #[test]
    fn wrong_initial_list_shrinks_to_no_events() {
        let (all, anomaly) = watched(Kind::Kubernetes, "reflector", |stream| {
            let Some(listing) = &mut stream.listing else { return false };
            listing.kvs.first_mut().map(|kv| kv.value.push('!')).is_some()
        });
        assert_eq!(anomaly.name, "cache-differs", "{anomaly:?}");
        assert_eq!(events(&anomaly).len(), 0, "none of the {all} events is needed when only the list is wrong");
        assert_eq!(anomaly.watched.len(), 1);
    }

    #[test]
    fn minimized_cycle_keeps_all_its_operations() {
        let (_, anomaly) = piece(Kind::Append, Bug::StaleRead, "append");
        if !anomaly.cycle.is_empty() {
            assert!(anomaly.operations.iter().all(|id| anomaly.piece.contains(id)), "{anomaly:?}");
        }
    }
}
