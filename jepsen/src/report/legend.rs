//! What the pages of runs say of themselves: which colour a fault has, and what each checker holds a run to.

use crate::nemesis::schedule::{Kind, LaneOf};

/// Behind a table of checkers and pictures.
pub const FAULTS: &str = "<p>Coloured bands are the time in which something was broken, its name above them: \
    <span style=\"background:#ffd8b5\">members and their disks</span>, <span style=\"background:#c8e1ff\">the network</span>, \
    <span style=\"background:#d8dee4\">operators' requests</span>, <span style=\"background:#ffb3b8\">what the server broke by \
    itself</span>. Seconds without an answer have no latency.</p>";

/// The colour of a fault's band, by its name.
pub fn color(fault: &str) -> &'static str {
    match Kind::of(fault).map(Kind::lane) {
        Some(LaneOf::Processes) => "#ffd8b5",
        Some(LaneOf::Network) => "#c8e1ff",
        Some(LaneOf::Operators) => "#d8dee4",
        None => "#ffb3b8",
    }
}

/// What a checker holds a run to, in a sentence.
pub fn meaning(checker: &str) -> &'static str {
    match checker {
        "order" => "All members show the same changes in the same order, and none leaves out a revision.",
        "revisions" => {
            "Every answer is what the state at its revision gives; a change happened once, a refused one never, in an order \
             that agrees with the clock."
        }
        "members" => "A term has one leader; terms and revisions never go back; equal revisions have equal hashes.",
        "calm" => "The term changed only near a fault that may cost a leader, or where this machine was too busy.",
        "served" => {
            "While some clients were hostile, the others waited no more than some times as long as in quiet time."
        }
        "liveness" => {
            "Each fault had an effect, and no silence stayed behind it; no member ended by itself or panicked; once all was \
             mended, every member answered and took writes, and all agreed in time."
        }
        "search" => {
            "Each register is read and written at one moment, in some order; a second opinion without revisions."
        }
        "append" => "Transactions on lists have an order that explains what each of them read.",
        "wr" => "Transactions of reads and blind writes have an order that explains what each of them read.",
        "watch" => {
            "Streams show each event they were asked for once, in order, in whole revisions, and no other, and go on to the end."
        }
        "reflector" => "A cache made of a list and a watch equals the store whenever the stream reports progress.",
        "lease" => "No lease ends before its time or long after it; its keys go with it, in one revision.",
        "lock" => "A lock has one holder at a time.",
        "fenced-set" => "What was added under a lock is there, and nothing from a holder that had lost it.",
        "set-full" => "An element that was added is in every later read, once; none comes from nowhere.",
        "bank" => "The sum of all accounts is the same at every revision.",
        "counter" => "Each increment counts once.",
        "permissions" => "Guests do what they may, and nothing else, from the answer to a change on, at every member.",
        _ => "",
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::check::judge::judge;
    use crate::simulate::{Options, simulate};
    use crate::workload;

    #[test]
    fn every_checker_is_explained() {
        for kind in workload::Kind::ALL {
            let (mut history, _) = simulate(Options::new(kind, 1, 100));
            history.plan.healed = 1;
            for finding in judge(&history) {
                assert!(!meaning(finding.checker).is_empty(), "{} of {}", finding.checker, kind.name());
            }
        }
    }
}
