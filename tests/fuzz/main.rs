//! Fuzzes every parser of external input on stable Rust: on-disk data, peer messages, client
//! requests and configuration files.
//!
//! ```text
//! cargo test --test fuzz                                    fixed seed and input count, as in CI
//! KELSON_FUZZ_SECONDS=3600 cargo test --test fuzz           one hour in total, with progress
//! KELSON_FUZZ_SECONDS=600 cargo test --test fuzz requests   ten minutes on one target
//! KELSON_FUZZ_SEED=7 ...                                    use a different seed
//! KELSON_FUZZ_INPUT=FILE cargo test --test fuzz TARGET      replay one input
//! KELSON_FUZZ_KINDS=1 ... -- --nocapture                    list the distinct outcomes
//! KELSON_FUZZ_KEEP=1 ...                                    add novel inputs to the corpus
//! ```
//!
//! Each target is a file in `fuzz/`. Its corpus in `fuzz/corpus/TARGET/` keeps the input of every
//! bug found. Failing inputs are written under `target/tmp/fuzz/`, and the failure message shows
//! how to replay them. If the process aborts, the input it was running is in
//! `target/tmp/fuzz/TARGET/current`.

mod authority_filter;
mod commands;
mod configuration;
mod data_file;
mod engine;
mod etcd_directory;
mod key_values;
mod manifest;
mod member_directory;
mod metadata;
mod mutate;
mod peer_messages;
mod planted;
mod requests;
mod snapshot_file;
mod tls_files;
mod transfer;
mod urls;
mod wal_directory;
mod wal_records;

use engine::fuzz;

/// All fuzz targets. Each has a test of the same name.
const TARGETS: [&str; 17] = [
    "authority_filter",
    "commands",
    "configuration",
    "data_file",
    "etcd_directory",
    "key_values",
    "wal_directory",
    "wal_records",
    "manifest",
    "metadata",
    "member_directory",
    "peer_messages",
    "requests",
    "snapshot_file",
    "tls_files",
    "transfer",
    "urls",
];

/// Keeps the repository small.
#[test]
fn corpus_is_small_and_has_only_known_targets() {
    let mut bytes = 0;
    for entry in std::fs::read_dir(engine::corpus_dir("")).unwrap() {
        let name = entry.unwrap().file_name().into_string().unwrap();
        assert!(TARGETS.contains(&&*name), "{name} is no target");
        bytes += engine::corpus(&name).iter().map(|path| path.metadata().unwrap().len()).sum::<u64>();
    }
    assert!(bytes <= 1 << 20, "{bytes} bytes of corpus");
}

#[test]
fn authority_filter() {
    fuzz(|| authority_filter::AuthorityFilterTarget);
}

#[test]
fn commands() {
    fuzz(|| commands::Commands);
}

#[test]
fn configuration() {
    fuzz(configuration::Configuration::new);
}

#[test]
fn data_file() {
    fuzz(data_file::DataFileBlocks::new);
}

#[test]
fn etcd_directory() {
    fuzz(etcd_directory::EtcdDirectory::new);
}

#[test]
fn key_values() {
    fuzz(|| key_values::KeyValues);
}

#[test]
fn wal_directory() {
    fuzz(|| wal_directory::WalDirectory);
}

#[test]
fn wal_records() {
    fuzz(|| wal_records::WalRecords);
}

#[test]
fn manifest() {
    fuzz(manifest::ManifestFile::new);
}

#[test]
fn metadata() {
    fuzz(|| metadata::Metadata);
}

/// Runs only when named on the command line, because each member start waits for sled to sync every
/// disk on the machine.
#[test]
fn member_directory() {
    if engine::is_named("member_directory") {
        fuzz(member_directory::MemberDirectory::new);
    }
}

#[test]
fn peer_messages() {
    fuzz(peer_messages::PeerMessages::new);
}

#[test]
fn planted_bugs_are_found() {
    planted::run();
}

#[test]
fn requests() {
    fuzz(requests::Requests::new);
}

#[test]
fn snapshot_file() {
    fuzz(snapshot_file::SnapshotFile::new);
}

#[test]
fn tls_files() {
    fuzz(tls_files::TlsFiles::new);
}

#[test]
fn transfer() {
    fuzz(transfer::Transfer::new);
}

#[test]
fn urls() {
    fuzz(|| urls::Urls);
}
