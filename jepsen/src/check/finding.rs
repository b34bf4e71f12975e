//! The result types that checkers return and reports display.

use std::collections::BTreeSet;

use serde::Serialize;

use crate::history::stream::Stream;

/// Maximum number of anomalies kept per checker, apart from the first of each type. Further ones
/// are only counted.
const ANOMALIES_MAX: usize = 50;
/// The number of reasons for an unknown result that are printed. It covers all of the `pairs` checker.
const REASONS_PRINTED: usize = 5;
/// Number of anomalies printed per checker, unless there are more types.
const PRINTED: usize = 3;

/// A checker's verdict, like Jepsen's `:valid?`.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize)]
#[serde(rename_all = "snake_case")]
pub enum Judgement {
    /// No anomalies were found.
    Valid,
    /// The checker reached a search limit or lacked evidence.
    Unknown,
    /// At least one anomaly was found.
    Invalid,
}

/// An edge in a dependency cycle.
#[derive(Clone, Debug, PartialEq, Eq, Serialize)]
pub struct Link {
    /// The operation that must be ordered first.
    pub from: u64,
    /// The operation that must be ordered second.
    pub to: u64,
    /// The dependency type: `ww`, `wr`, `rw` or `rt`.
    pub kind: &'static str,
    /// A human-readable explanation of the dependency.
    pub why: String,
}

/// A violation of a guarantee, with a minimal counterexample.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize)]
pub struct Anomaly {
    /// The anomaly type, such as `stale-read` or `G-single`.
    pub name: String,
    /// A description of the expected and observed behaviour.
    pub text: String,
    /// The requests, writes and faults that led to it. Each line starts with a line break.
    #[serde(skip_serializing_if = "String::is_empty")]
    pub details: String,
    /// The operations involved.
    pub operations: Vec<u64>,
    /// The watch streams involved.
    pub streams: Vec<u64>,
    /// The dependency cycle, if there is one.
    pub cycle: Vec<Link>,
    /// A minimal sub-history that reproduces the anomaly (see [`counterexample`](super::counterexample)). Empty if
    /// the history was not minimized.
    pub piece: Vec<u64>,
    /// The watch streams, reduced to the responses and events that reproduce the anomaly.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub watched: Vec<Stream>,
}

/// The result of one checker.
#[derive(Clone, Debug, Serialize)]
pub struct Finding {
    /// The checker's name.
    pub checker: &'static str,
    /// The verdict.
    pub judgement: Judgement,
    /// Number of operations, events or responses checked.
    pub checked: u64,
    /// Descriptions of the checks that could not be decided.
    pub undecided: Vec<String>,
    /// Descriptions of the checks that this server or cluster does not allow.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub omitted: Vec<String>,
    /// The first anomaly of each type, followed by repetitions up to `ANOMALIES_MAX`.
    pub anomalies: Vec<Anomaly>,
    /// Total number of anomalies.
    pub anomaly_count: u64,
}

impl Finding {
    /// Creates an empty, valid result.
    pub fn new(checker: &'static str) -> Self {
        Self {
            checker,
            judgement: Judgement::Valid,
            checked: 0,
            undecided: Vec::new(),
            omitted: Vec::new(),
            anomalies: Vec::new(),
            anomaly_count: 0,
        }
    }

    /// Records an anomaly that involves `operations`.
    pub fn add_anomaly(&mut self, name: &str, text: impl Into<String>, operations: impl IntoIterator<Item = u64>) {
        let operations = operations.into_iter().collect();
        self.add(Anomaly { name: name.into(), text: text.into(), operations, ..Anomaly::default() });
    }

    /// Records an anomaly on a watch stream.
    pub fn add_stream_anomaly(&mut self, name: &str, text: impl Into<String>, stream: u64) {
        self.add(Anomaly { name: name.into(), text: text.into(), streams: vec![stream], ..Anomaly::default() });
    }

    /// Records an anomaly and marks the result invalid.
    pub fn add(&mut self, anomaly: Anomaly) {
        self.judgement = Judgement::Invalid;
        self.anomaly_count += 1;
        if !self.has(&anomaly.name) {
            // A frequent anomaly must not hide a rare one.
            self.anomalies.insert(self.type_count(), anomaly);
        } else if self.anomalies.len() < ANOMALIES_MAX {
            self.anomalies.push(anomaly);
        }
    }

    /// Adds the result of the same checker on another part of the history.
    pub fn merge(&mut self, other: Self) {
        self.checked += other.checked;
        self.omitted.extend(other.omitted);
        self.anomaly_count += other.anomaly_count - other.anomalies.len() as u64;
        other.anomalies.into_iter().for_each(|anomaly| self.add(anomaly));
        other.undecided.into_iter().for_each(|why| self.undecided(why));
    }

    /// Returns the number of anomaly types. The first anomalies are one of each.
    pub fn type_count(&self) -> usize {
        self.anomalies.iter().map(|anomaly| &anomaly.name).collect::<BTreeSet<_>>().len()
    }

    /// Records an undecided check. The result becomes unknown unless it is already invalid.
    pub fn undecided(&mut self, why: impl Into<String>) {
        self.judgement = self.judgement.max(Judgement::Unknown);
        if self.undecided.len() < ANOMALIES_MAX {
            self.undecided.push(why.into());
        }
    }

    /// Returns the verdict as reports display it. A checker without input is "not applicable", but
    /// its `judgement` stays valid, so that it does not affect the exit code.
    pub fn label(&self) -> &'static str {
        match self.judgement {
            Judgement::Valid if self.checked == 0 => "not applicable",
            Judgement::Valid if !self.undecided.is_empty() => "unknown (ignored)",
            Judgement::Valid => "valid",
            Judgement::Unknown => "unknown",
            Judgement::Invalid => "INVALID",
        }
    }

    /// Returns the consistency model or guarantee that the checker tests, or `None` for an unknown
    /// checker.
    pub fn model(&self) -> Option<&'static str> {
        Some(match self.checker {
            "order" => "state machine safety",
            "revisions" => "linearizability",
            "api" => "linearizability of all RPCs",
            "search" => "per-key linearizability",
            "append" | "wr" => "strict serializability",
            "set-full" => "no lost writes or stale reads",
            "bank" => "atomicity and snapshot reads",
            "counter" => "no lost updates",
            "watch" => "ordered, exactly-once delivery",
            "reflector" => "consistent prefix",
            "lease" => "lease safety and expiry",
            "lock" => "mutual exclusion",
            "fenced-set" => "mutual exclusion with fencing",
            "permissions" => "linearizable authorization",
            "members" => "election safety",
            "migration" => "continuity across a cutover",
            "recovery" => "one history, unique revisions",
            "once" => "exactly-once writes",
            "pairs" => "each change before each rebuild",
            "calm" => "leader stability",
            "liveness" => "availability after faults",
            "support" => "all of etcd's API",
            "served" => "performance isolation",
            _ => return None,
        })
    }

    /// Returns true if an anomaly of type `name` was recorded.
    pub fn has(&self, name: &str) -> bool {
        self.anomalies.iter().any(|anomaly| anomaly.name == name)
    }
}

/// Prints the details of the first anomaly, or of all of them in the alternate format.
impl std::fmt::Display for Finding {
    fn fmt(&self, to: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        let model = self.model().unwrap_or_default();
        write!(to, "{:<12} {model:<31} {}, {} checked", self.checker, self.label(), self.checked)?;
        let count = if to.alternate() { ANOMALIES_MAX } else { self.type_count().max(PRINTED) };
        for (index, anomaly) in self.anomalies.iter().enumerate().take(count) {
            match anomaly.streams.first().filter(|_| anomaly.operations.is_empty()) {
                Some(stream) => write!(to, "\n    {} [stream {stream}]: {}", anomaly.name, anomaly.text)?,
                None if anomaly.operations.is_empty() => write!(to, "\n    {}: {}", anomaly.name, anomaly.text)?,
                None => write!(to, "\n    {} {:?}: {}", anomaly.name, anomaly.operations, anomaly.text)?,
            }
            if index == 0 || to.alternate() {
                to.write_str(&anomaly.details.replace('\n', "\n    "))?;
            }
        }
        for why in self.undecided.iter().take(REASONS_PRINTED) {
            // The result stays valid if an exact checker covers the same property. See `judge`.
            let does_not_count = if self.judgement == Judgement::Valid { " (covered by another checker)" } else { "" };
            write!(to, "\n    unknown{does_not_count}: {why}")?;
        }
        self.omitted.iter().try_for_each(|what| write!(to, "\n    not checked: {what}"))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn checker_without_input_is_not_applicable_except_in_json() {
        let finding = Finding::new("served");
        assert!(finding.to_string().ends_with("not applicable, 0 checked"), "{finding}");
        assert_eq!(serde_json::to_value(&finding).unwrap()["judgement"], "valid");
    }

    #[test]
    fn missing_input_does_not_hide_a_failure() {
        let mut finding = Finding::new("liveness");
        finding.undecided("the harness failed");
        assert_eq!(finding.label(), "unknown");
        finding.add_anomaly("no-progress", "no request succeeded", []);
        assert_eq!(finding.label(), "INVALID");
    }

    #[test]
    fn frequent_anomaly_does_not_hide_a_rare_one() {
        let mut finding = Finding::new("watch");
        (0..2 * ANOMALIES_MAX).for_each(|_| finding.add_stream_anomaly("false-progress", "", 1));
        finding.add_stream_anomaly("skipped-event", "", 2);
        assert!(finding.to_string().contains("skipped-event [stream 2]"), "{finding}");
    }

    #[test]
    fn text_names_the_model() {
        let text = Finding { checked: 3, ..Finding::new("revisions") }.to_string();
        assert!(text.contains("linearizability") && text.ends_with(" valid, 3 checked"), "{text}");
    }
}
