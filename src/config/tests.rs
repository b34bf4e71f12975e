//! The page of all flags in `docs/`, made from their table, and the rule by which such pages are kept true: a test makes them anew
//! and compares. `KELSON_WRITE_REFERENCE=1 cargo test --lib reference` writes them.

use std::fs;
use std::path::Path;

use super::flag::{Flag, Honour};
use super::flags;
use super::gates::GATES;

const HEAD: &str = "# Flags

Made from the program's own table; `kelson --help` says the same. Each flag is also an environment variable: `--listen-client-urls` is
`ETCD_LISTEN_CLIENT_URLS`, and flags that etcd does not have begin with `KELSON_`. [How to give them](../run/service.md#saying-what-it-should-do).

These are a member's. Other commands have flags of their own: `kelson COMMAND --help`.
";

const FILE: &str = "
## In a file

`--config-file FILE` reads everything from a YAML or JSON file; other flags and the environment are then ignored. Keys are the flags' names,
durations are whole nanoseconds, and what belongs to TLS stands in blocks, as in etcd's file: `client-transport-security` and
`peer-transport-security`. [Input formats](input.md) has the syntax.
";

/// Fails unless a page below `docs/src/reference` is this text.
///
/// # Panics
/// Then, and when it cannot be written.
pub fn compare(name: &str, text: &str) {
    let path = Path::new(env!("CARGO_MANIFEST_DIR")).join("docs/src/reference").join(name);
    if std::env::var_os("KELSON_WRITE_REFERENCE").is_some() {
        fs::write(&path, text).unwrap();
    }
    let there = fs::read_to_string(&path).unwrap_or_default();
    let way_out = "KELSON_WRITE_REFERENCE=1 cargo test --lib reference";
    assert!(there == text, "docs/src/reference/{name} does not say what the program says; write it anew: {way_out}");
}

/// A text within a table.
pub fn cell(text: &str) -> String {
    text.replace('|', "\\|").replace('<', "&lt;")
}

fn row(flag: &Flag) -> String {
    let default = if flag.default.is_empty() { String::new() } else { format!("`{}`", flag.default) };
    let honour = match flag.honour {
        Honour::Full => String::new(),
        Honour::Without(reason) => format!(" *Accepted without effect: {reason}.*"),
        Honour::Gone(reason) => format!(" *Not taken any more: {reason}.*"),
    };
    format!("| `--{}` | {} | {}{} |\n", flag.name, cell(&default), cell(flag.help), cell(&honour))
}

#[test]
fn the_reference_page_of_flags_is_their_table() {
    let mut page = HEAD.to_owned();
    for group in flags::GROUPS {
        page += &format!("\n## {}\n\n| flag | default | what it does |\n|---|---|---|\n", group.title);
        page.extend(group.flags.iter().map(row));
    }
    page += "\n## Feature gates\n\n`--feature-gates NAME=true,NAME=false`\n\n| gate | stage | default | here |\n|---|---|---|---|\n";
    for gate in &GATES {
        page += &format!("| `{}` | {} | {} | {} |\n", gate.name, gate.stage.name(), gate.default, cell(gate.here));
    }
    compare("flags.md", &(page + FILE));
}
