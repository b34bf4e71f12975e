//! The binary's commands share code through common modules, and do not import each other.

use crate::source::{Source, TOOLS, load};
use crate::{expect_none, locations, paths};

/// The first command of a pair offers the second, or some of its subcommands, under another name.
const SECOND_NAMES: [(&str, &str); 3] = [("etcdctl", "etcdutl"), ("etcdutl", "snapshot"), ("backup", "snapshot")];
/// The command that prints the help of all others.
const REFERENCE: &str = "reference";

/// Returns the command that a module belongs to.
fn command_of<'a>(module: &[&'a str]) -> Option<&'a str> {
    match *module {
        ["cmd", name, ..] | [name @ ("etcdctl" | "etcdutl" | "snapshot"), ..] => Some(name),
        _ => None,
    }
}

fn imports_of_commands(root: &str, sources: &[Source]) -> Vec<String> {
    let mut findings = Vec::new();
    for source in sources.iter().filter(|source| !source.module(root).is_empty()) {
        let own = command_of(&source.module(root));
        for path in paths::within_crate(source, root) {
            let Some(used) = command_of(&path.segments) else { continue };
            if !own.is_some_and(|own| own == used || own == REFERENCE || SECOND_NAMES.contains(&(own, used))) {
                findings
                    .push(source.finding(path.offset, &format!("move what this needs out of the command `{used}`")));
            }
        }
    }
    findings
}

#[test]
fn commands_do_not_import_each_other() {
    expect_none(&imports_of_commands(TOOLS, &load(TOOLS)));
}

#[test]
fn detects_imports_from_other_commands_and_from_common_modules() {
    let sources = [
        Source::new("bin/main.rs", "use crate::cmd::top;"),
        Source::new("bin/cmd/explain.rs", "use crate::client::Client;\nuse super::top::render;"),
        Source::new("bin/cmd/migrate/fence.rs", "use crate::cmd::migrate::error;\nuse crate::etcdctl::json;"),
        Source::new("bin/client/pool.rs", "use crate::snapshot::save;"),
        Source::new("bin/etcdutl/mod.rs", "use crate::snapshot::restore;"),
    ];
    let expected = ["bin/cmd/explain.rs:2", "bin/cmd/migrate/fence.rs:2", "bin/client/pool.rs:1"];
    assert_eq!(locations(&imports_of_commands("bin", &sources)), expected);
}
