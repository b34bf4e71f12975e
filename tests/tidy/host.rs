//! Keeps calls that affect the whole process out of the library, which other programs embed.

use crate::source::{BASE, SERVER, STORE, Source, load};
use crate::{expect_none, locations, paths};

const REASON: &str = "affects the host process; it belongs in the binary";
const CALLS: [&str; 8] = [
    "set_var",
    "remove_var",
    "set_current_dir",
    "sigaction",
    "kill_process",
    "signal_hook",
    "global_allocator",
    "rayon",
];
/// Crates, and the items of each that end the process, run a program or handle signals.
const ITEMS: [(&str, &[&str]); 3] = [
    ("std", &["process"]),
    ("tokio", &["process", "signal"]),
    ("libc", &["abort", "exit", "_exit", "fork", "kill", "raise", "setenv", "signal", "system"]),
];
/// Calls that read or install rustls's default provider. The builders panic without one if the host
/// enables ring. `tests/host/tls-host` runs such a host.
const DEFAULT_PROVIDER_CALLS: [&str; 6] = [
    "install_default",
    "CryptoProvider::get_default",
    "ClientConfig::builder(",
    "ServerConfig::builder(",
    "Verifier::builder(",
    "builder_with_protocol_versions",
];

fn process_wide_calls(sources: &[Source]) -> Vec<String> {
    let mut findings = Vec::new();
    for source in sources {
        findings.extend(source.forbid(&CALLS, REASON));
        findings.extend(source.forbid(&DEFAULT_PROVIDER_CALLS, "uses the host's rustls provider; pass one"));
        for (root, items) in ITEMS {
            for path in paths::starting_with(&source.code, root) {
                let is_listed = path.segments.iter().any(|segment| items.contains(segment));
                if is_listed && !path.segments.ends_with(&["process", "id"]) {
                    findings.push(source.finding(path.offset, &format!("`{}` {REASON}", path.segments.join("::"))));
                }
            }
        }
        // The profiler handles SIGPROF. Its endpoint refuses to start it in an embedded member.
        if !source.is_in("src/server/api/http/pprof") {
            findings.extend(source.forbid(&["ProfilerGuard"], REASON));
        }
    }
    findings
}

#[test]
fn library_leaves_the_process_alone() {
    expect_none(&[BASE, STORE, SERVER].map(|root| process_wide_calls(&load(root))).concat());
}

#[test]
fn detects_process_wide_calls() {
    let text = "env::set_var(a, b);\nstd::process::abort();\nuse std::{io, process};\ntokio::signal::ctrl_c();\n\
                std::process::id();\ntask.abort();";
    let findings = process_wide_calls(&[Source::new("src/a.rs", text)]);
    assert_eq!(locations(&findings), ["src/a.rs:1", "src/a.rs:2", "src/a.rs:3", "src/a.rs:4"]);
}

#[test]
fn detects_use_of_the_default_tls_provider() {
    let text = "ClientConfig::builder();\nClientConfig::builder_with_provider(provider);";
    assert_eq!(locations(&process_wide_calls(&[Source::new("src/a.rs", text)])), ["src/a.rs:1"]);
}
