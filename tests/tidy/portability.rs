//! Keeps OS-specific code in `base::os`. Much of it would compile for macOS and then misbehave.

use crate::source::{SRC, Source, load};
use crate::{expect_none, locations, paths};

const OS_MODULE: &str = "src/base/os";

const OS_SPECIFIC: &[&str] = &[
    "\"/proc",
    "\"/sys",
    "\"/dev/shm",
    "target_os",
    "target_env",
    "target_vendor",
    "link_section",
    "os::linux",
    "os::macos",
    "OFlags::DIRECT",
    "RDHUP",
    "quickack",
    "tcp_cork",
    "tcp_user_timeout",
    "from_raw_os_error",
];
const OS_SPECIFIC_IN_RUSTIX: [&str; 7] =
    ["thread", "mm", "fallocate", "statfs", "statvfs", "setrlimit", "setpriority_process"];
/// On macOS these leave data in the drive's cache.
const WEAK_SYNCS: [&str; 4] = ["fsync", "fdatasync", "sync", "syncfs"];

/// Returns a finding for each path into the crate `root` that contains one of `names`.
fn forbid_items(source: &Source, root: &'static str, names: &[&str], message: &str) -> Vec<String> {
    let mut found = paths::starting_with(&source.code, root);
    found.retain(|path| path.segments.iter().any(|segment| names.contains(segment)));
    found.iter().map(|path| source.finding(path.offset, message)).collect()
}

/// Returns the offset and value of each number that directly follows `prefix`.
fn numbers_after(code: &str, prefix: &str) -> Vec<(usize, u32)> {
    let number = |start: usize| code[start..].split(|c: char| !c.is_ascii_digit()).next()?.parse().ok();
    code.match_indices(prefix).filter_map(|(offset, _)| Some((offset, number(offset + prefix.len())?))).collect()
}

fn unportable_code(sources: &[Source]) -> Vec<String> {
    let mut findings = Vec::new();
    for source in sources {
        for root in ["rustix", "libc"] {
            findings.extend(forbid_items(source, root, &WEAK_SYNCS, "not durable on macOS; use `File::sync_all`"));
        }
        if source.is_in(OS_MODULE) {
            continue;
        }
        findings.extend(source.forbid(OS_SPECIFIC, "belongs in base::os"));
        findings.extend(forbid_items(source, "rustix", &OS_SPECIFIC_IN_RUSTIX, "this call belongs in base::os"));
        findings.extend(source.forbid(&["libc::"], "belongs in base::os"));
        for (offset, _) in numbers_after(&source.code, "raw_os_error() == Some(") {
            findings.push(source.finding(offset, "errno numbers differ between systems; use `Errno`"));
        }
        for (offset, host) in ["127.0.0.", "127, 0, 0, "].iter().flat_map(|prefix| numbers_after(&source.code, prefix))
        {
            if host > 1 {
                findings.push(source.finding(offset, "127.0.0.1 is the only IPv4 loopback address on macOS"));
            }
        }
    }
    findings
}

#[test]
fn only_the_os_module_is_os_specific() {
    expect_none(&unportable_code(&load(SRC)));
}

#[test]
fn detects_os_specific_code() {
    for text in [
        "read(\"/proc/stat\")",
        "use rustix::fs::{fallocate, flock};",
        "libc::gettid()",
        "error.raw_os_error() == Some(11)",
        "[\"127.0.0.1\", \"127.0.0.12\"]",
    ] {
        let sources = ["src/a.rs", "src/base/os/a.rs"].map(|path| Source::new(path, text));
        assert_eq!(locations(&unportable_code(&sources)), ["src/a.rs:1"], "{text}");
    }
}

#[test]
fn detects_weak_syncs_even_in_the_os_module() {
    let sources = [Source::new("src/base/os/a.rs", "file.sync_all();\nrustix::fs::fsync(file);")];
    assert_eq!(locations(&unportable_code(&sources)), ["src/base/os/a.rs:2"]);
}
