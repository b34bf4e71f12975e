//! The examples and exit codes in the help texts.

pub const OPERATOR_EXAMPLES: &str = "\
Examples:
  jepsen operator --seeds 0..2000 --etcd ~/.cache/kelson-peers
  jepsen operator --seeds 17..18 --verbose --keep          Replays one sequence
  jepsen operator --actions delete,truncate --members 1
  jepsen operator --actions late-mount --jobs 4            With and without --self-heal

Exit code: 0 when every sequence passed, 1 after a violation, 2 when only the harness failed.";

pub const PROVE_EXAMPLES: &str = "\
Examples:
  jepsen prove                             # every mutant, and the same build without any
  jepsen prove --only no-log-sync,vote     # selected cases
  jepsen prove --bad --etcd PATH --etcd-3-5-0 PATH --etcd-3-5-1 PATH
  jepsen prove --good --etcd ~/.cache/kelson-peers/etcd
  jepsen prove --list

Exit code: 0 if every known-bad target was detected and every known-good target is valid;
2 if the only problems were harness failures or ineffective faults; 1 otherwise.";

pub const REPORT_EXAMPLES: &str = "Examples:
  jepsen report runs/endurance-1
  jepsen report runs/endurance-1 runs/endurance-2 --html report.html
  jepsen report runs/kelson runs/etcd --json    # compare targets on the plans that both ran";

pub const SUITE_EXAMPLES: &str = "Examples:
  jepsen suite smoke --binary target/debug/kelson --each 20s
  jepsen suite smoke --only 3,lease
  jepsen suite nightly --target etcd
  jepsen suite pressure --only readers,garbage
  jepsen suite recovery --only wipe,setting-survivor --seed 3
  jepsen suite endurance --time 90m --members 3,5 --seed 7 --out runs/endurance-7
  jepsen suite endurance --time 8h --out runs/endurance-7      # resume after the stored runs

Exit code: 0 if all runs are valid; 1 if a run is invalid; 2 if a run is inconclusive or the
suite's coverage criteria are not met.";

pub const SIEGE_EXAMPLES: &str = "\
Attacks: read-txns, write-txns, compares, lists, unread-lists, settings, metrics, unread-metrics,
snapshots, unread-statuses, connections, peers-port, strangers, unfinished, unread-watches, cancels

Examples:
  jepsen siege 127.0.0.1:2379 --pid $(pidof kelson)
  jepsen siege 127.0.0.1:2379 --only lists,metrics --together --time 30s

Exit code: 0 if the term did not change and the well-behaved client was served in time
(p99 250 ms, maximum 1 s); 2 if an attack could not connect; 1 otherwise.";

pub const SHRINK_EXAMPLES: &str = "Examples:
  jepsen shrink runs/endurance-1/0042-register-3
  jepsen shrink DIR --tries 5 --budget 20m --out runs/small
  jepsen replay runs/small --times 10            # measure how often the smallest plan fails

Exit code: 0 if the failure was reproduced and shrunk; 2 if it was never reproduced.";

#[cfg(test)]
mod tests {
    use jepsen::siege::Attack;

    use super::*;

    #[test]
    fn siege_help_lists_every_attack() {
        let (attacks, _) = SIEGE_EXAMPLES.split_once("\n\n").expect("examples follow");
        let named: Vec<&str> = attacks.trim_start_matches("Attacks: ").split([',', '\n']).map(str::trim).collect();
        assert!(Attack::ALL.iter().all(|attack| named.contains(&attack.name())), "{named:?}");
    }
}
