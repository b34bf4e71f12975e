//! Differential test of certificate verification: kelson's verdicts on generated chains equal etcd's,
//! except for the encodings in `NOT_DER`.
//!
//! `tests/fixtures/etcd-3.7.3-certificates.txt` has one line per chain: the verdict, then the chain's
//! description (see `chain`). The test needs no etcd unless `KELSON_CERTIFICATES` is set:
//!
//! ```text
//! KELSON_CERTIFICATES=record cargo test --test server certificates::   # rewrite the fixture
//! KELSON_CERTIFICATES=7 cargo test --test server certificates::        # compare live, with seed 7
//! ```

mod cases;
mod chain;
mod der;
mod extensions;
mod keys;
mod verdict;

use chain::Chain;

const FIXTURE: &str = concat!(env!("CARGO_MANIFEST_DIR"), "/tests/fixtures/etcd-3.7.3-certificates.txt");
const RECORDED_SEED: u64 = 1;

/// Changes that Go tolerates and kelson rejects: a time without seconds, a time with a zone offset,
/// and a byte after an extension's value.
const NOT_DER: [&str; 3] = ["from=2001010000Z", "from=200101000000+0130", "basic=#30030101ff00"];
/// All recorded chains on which `NOT_DER` changes the verdict, with kelson's.
const STRICTER: [&str; 10] = [
    "--- from=2001010000Z | .",
    "--- . | from=2001010000Z | .",
    "ca! . | . | from=2001010000Z",
    "--- from=200101000000+0130 | .",
    "--- . | from=200101000000+0130 | .",
    "ca! . | . | from=200101000000+0130",
    "--- basic=#30030101ff00 | .",
    "--- . | basic=#30030101ff00 | .",
    "ca! . | . | basic=#30030101ff00",
    // etcd loads this CA file, and rejects the chain.
    "ca! eku= sent=2 cn=universal:app | . | key=p256 eku=1.2.3 from=2001010000Z",
];

#[tokio::test]
async fn verdicts_on_generated_chains_equal_etcds() {
    let mode = std::env::var("KELSON_CERTIFICATES").ok();
    let cases = match mode.as_deref() {
        None | Some("record") => [cases::systematic(), cases::random(RECORDED_SEED, 600)].concat(),
        Some(seed) => cases::random(seed.parse().expect("KELSON_CERTIFICATES is `record` or a seed"), 2000),
    };
    let chains: Vec<_> = cases.iter().enumerate().map(|(id, case)| Chain::build(id, case)).collect();
    let expected: String = match mode {
        None => std::fs::read_to_string(FIXTURE).unwrap(),
        Some(_) => {
            let verdicts = verdict::of_etcd(&chains).await;
            verdicts.iter().zip(&cases).map(|(verdict, case)| format!("{verdict} {case}\n")).collect()
        }
    };
    if mode.as_deref() == Some("record") {
        std::fs::write(FIXTURE, &expected).unwrap();
    }
    let (verdicts, recorded): (Vec<_>, Vec<_>) = expected.lines().map(|line| line.split_once(' ').unwrap()).unzip();
    assert!(recorded == cases, "the generator changed: record the fixture again");
    for verdict in ["SCN", "SC-", "S--", "-CN", "---", verdict::INVALID_CA_FILE] {
        assert!(verdicts.contains(&verdict), "no chain has the verdict {verdict}");
    }
    let (mut differences, mut stricter) = (Vec::new(), Vec::new());
    for (index, (ours, errors)) in verdict::of_kelson(&chains).await.into_iter().enumerate() {
        let (etcds, case) = (verdicts[index], &cases[index]);
        // A documented difference: kelson skips a nonconforming CA in a bundle. etcd does not start
        // with that bundle, so it has no verdict on the chain.
        let is_bundle = chains[index].ca_file.matches("-----BEGIN").count() > 1;
        if ours == etcds || (is_bundle && etcds == verdict::INVALID_CA_FILE) {
            continue;
        }
        let is_rejected = ours == "---" || ours == verdict::INVALID_CA_FILE;
        if is_rejected && case.split_whitespace().any(|change| NOT_DER.contains(&change)) {
            stricter.push(format!("{ours} {case}"));
        } else {
            differences.push(format!("{case}: etcd {etcds}, kelson {ours} {errors:?}"));
        }
    }
    assert!(differences.is_empty(), "{} of {} differ:\n{}", differences.len(), cases.len(), differences.join("\n"));
    if mode.is_none() {
        assert_eq!(stricter, STRICTER);
    }
}
