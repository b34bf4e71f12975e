//! The page of all flags in `docs/`, made from their table, and the rule by which such pages are kept true: a test makes them anew
//! and compares. `KELSON_WRITE_REFERENCE=1 cargo test --lib reference` writes them.

use std::fs;
use std::path::Path;

use super::flag::{Flag, Support};
use super::flags;
use super::gates::GATES;

const PAGE_HEADER: &str = "# Flags

Made from the program's own table; `kelson --help` says the same. Each flag is also an environment variable: `--listen-client-urls` is
`ETCD_LISTEN_CLIENT_URLS`, and flags that etcd does not have begin with `KELSON_`. [How to give them](../run/service.md#saying-what-it-should-do).

These are a member's. Other commands have flags of their own: `kelson COMMAND --help`.
";

const CONFIG_FILE_SECTION: &str = "
## In a file

`--config-file FILE` reads everything from a YAML or JSON file; other flags and the environment are then ignored. Keys are the flags' names,
durations are whole nanoseconds, and what belongs to TLS stands in blocks, as in etcd's file: `client-transport-security` and
`peer-transport-security`. [Input formats](input.md) has the syntax.
";

/// Fails unless a page below `docs/src/reference` is this text.
///
/// # Panics
/// Then, and when it cannot be written.
pub fn assert_reference_page(name: &str, text: &str) {
    let path = Path::new(env!("CARGO_MANIFEST_DIR")).join("docs/src/reference").join(name);
    if std::env::var_os("KELSON_WRITE_REFERENCE").is_some() {
        fs::write(&path, text).unwrap();
    }
    let committed = fs::read_to_string(&path).unwrap_or_default();
    let command = "KELSON_WRITE_REFERENCE=1 cargo test --lib reference";
    assert!(
        committed == text,
        "docs/src/reference/{name} does not say what the program says; write it anew: {command}"
    );
}

/// A text within a table.
pub fn escape_cell(text: &str) -> String {
    text.replace('|', "\\|").replace('<', "&lt;")
}

fn render_row(flag: &Flag) -> String {
    let default = if flag.default.is_empty() { String::new() } else { format!("`{}`", flag.default) };
    let support = match flag.honour {
        Support::Full => String::new(),
        Support::Ignored(reason) => format!(" *Accepted without effect: {reason}.*"),
        Support::Removed(reason) => format!(" *Not taken any more: {reason}.*"),
    };
    format!("| `--{}` | {} | {}{} |\n", flag.name, escape_cell(&default), escape_cell(flag.help), escape_cell(&support))
}

#[test]
fn flag_reference_page_is_up_to_date() {
    let mut page = PAGE_HEADER.to_owned();
    for group in flags::GROUPS {
        page += &format!("\n## {}\n\n| flag | default | what it does |\n|---|---|---|\n", group.title);
        page.extend(group.flags.iter().map(render_row));
    }
    page += "\n## Feature gates\n\n`--feature-gates NAME=true,NAME=false`\n\n| gate | stage | default | here |\n|---|---|---|---|\n";
    for gate in &GATES {
        page +=
            &format!("| `{}` | {} | {} | {} |\n", gate.name, gate.stage.name(), gate.default, escape_cell(gate.here));
    }
    assert_reference_page("flags.md", &(page + CONFIG_FILE_SECTION));
}
