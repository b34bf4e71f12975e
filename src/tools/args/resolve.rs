//! Resolves arguments to a subcommand, as cobra does. Command names may appear among the flags, and
//! any unambiguous prefix selects a command.

use std::ffi::OsString;

use kelson_base::config::suggest::{did_you_mean, is_similar};

use super::quote::quote;
use super::{Command, ExitError, Flag, Kind, help};

/// The implicit `--help` flag of every command. It is unknown during resolution unless a command
/// declares it, so the argument after it is skipped as its value.
static HELP: Flag = super::switch("help", "").short('h');

/// Returns the path from the root to the selected command, and the arguments without the command
/// names.
pub(crate) fn find(
    root: &'static Command,
    mut args: Vec<OsString>,
) -> Result<(Vec<&'static Command>, Vec<OsString>), ExitError> {
    let mut path = vec![root];
    loop {
        let command = *path.last().expect("the path contains the root");
        let Some(index) = first_positional(&args, &declared_flags(&path)) else { return Ok((path, args)) };
        let word = args[index].to_string_lossy().into_owned();
        match find_subcommand(command, &word) {
            Some(child) => {
                args.remove(index);
                path.push(child);
            }
            None if path.len() == 1 => {
                let (name, hint) = (quote(&word), suggestions(root, &word));
                return Err(ExitError::error(format!(
                    "unknown command {name} for {}{hint}\nRun '{} --help' for usage.",
                    quote(root.name),
                    help::full_name(&path)
                )));
            }
            None => return Ok((path, args)),
        }
    }
}

/// Returns all flags that a command accepts: its own, the inherited flags and `--help`.
pub(crate) fn flags(path: &[&'static Command]) -> Vec<&'static Flag> {
    let mut flags = declared_flags(path);
    if flags.iter().all(|flag| flag.name != HELP.name) {
        flags.push(&HELP);
    }
    flags
}

/// Like [`flags`], without the implicit `--help`.
fn declared_flags(path: &[&'static Command]) -> Vec<&'static Flag> {
    let own = path.last().into_iter().flat_map(|command| command.flags);
    own.chain(path.iter().rev().flat_map(|command| command.persistent_flags)).collect()
}

/// Returns the index of the first argument that is neither a flag nor a flag's value. An unknown
/// flag may belong to a subcommand, and is assumed to take a value.
fn first_positional(args: &[OsString], flags: &[&Flag]) -> Option<usize> {
    let mut index = 0;
    while let Some(arg) = args.get(index) {
        let arg = arg.to_string_lossy();
        let is_switch =
            |predicate: &dyn Fn(&Flag) -> bool| flags.iter().any(|flag| flag.kind == Kind::Switch && predicate(flag));
        let has_value = !arg.contains('=')
            && match arg.strip_prefix("--") {
                Some("") => return None,
                Some(name) => !is_switch(&|flag| flag.name == name),
                None if arg.starts_with('-') && arg.len() == 2 => {
                    !is_switch(&|flag| flag.short.is_some_and(|short| arg.ends_with(short)))
                }
                None => false,
            };
        match () {
            () if has_value => index += 2,
            () if arg.starts_with('-') || arg.is_empty() => index += 1,
            () => return Some(index),
        }
    }
    None
}

/// Returns the subcommand named `word`, or the only subcommand that has `word` as a prefix.
/// A legacy command never makes the abbreviation of a current one ambiguous.
fn find_subcommand(command: &Command, word: &str) -> Option<&'static Command> {
    let has_current = command.commands.iter().any(|child| child.name.starts_with(word));
    let children = if has_current { command.commands } else { command.legacy_commands };
    let exact = children.iter().find(|child| child.name == word);
    let mut prefixed = children.iter().filter(|child| child.name.starts_with(word));
    exact.or_else(|| prefixed.next().filter(|_| prefixed.next().is_none())).copied()
}

fn suggestions(root: &Command, word: &str) -> String {
    let word = word.to_lowercase();
    let similar: String =
        root.commands.iter().filter(|c| is_similar(&word, c.name)).map(|c| format!("\t{}\n", c.name)).collect();
    if similar.is_empty() { similar } else { format!("\n\nDid you mean this?\n{similar}") }
}

/// Returns a "did you mean" hint for an unknown-flag error, or an empty string.
pub(crate) fn suggest_flag(path: &[&'static Command], error: &str) -> String {
    let unknown = error.strip_prefix("unknown flag: --");
    unknown.map_or_else(String::new, |name| did_you_mean(name, flags(path).iter().map(|flag| flag.name)))
}

/// Formats the error for an unknown subcommand, with a hint if a similar name exists.
pub(crate) fn unknown_subcommand_message(path: &[&'static Command], word: &str) -> String {
    let names = path.last().into_iter().flat_map(|command| command.commands).map(|child| child.name);
    format!("unknown command {} for {}{}", quote(word), quote(help::full_name(path)), did_you_mean(word, names))
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::args::{switch, text};

    const ROOT: Command = Command {
        name: "tool",
        persistent_flags: &[text("out", "", "").short('w'), switch("hex", "")],
        commands: &[
            &Command { name: "get", ..Command::EMPTY },
            &Command { name: "grant", ..Command::EMPTY },
            &Command { name: "lease", commands: &[&Command { name: "list", ..Command::EMPTY }], ..Command::EMPTY },
        ],
        ..Command::EMPTY
    };

    fn resolve(args: &[&str]) -> Result<(String, Vec<OsString>), String> {
        let result = find(&ROOT, args.iter().map(OsString::from).collect());
        result.map(|(path, args)| (help::full_name(&path), args)).map_err(|failure| failure.text.unwrap())
    }

    #[test]
    fn command_is_resolved_among_flags_and_by_prefix() {
        for (args, name, remaining) in [
            (&["get", "a"][..], "tool get", &["a"][..]),
            (&["-w", "get", "ge", "lease"], "tool get", &["-w", "get", "lease"]),
            (&["--hex", "l", "--out=x", "list", "list"], "tool lease list", &["--hex", "--out=x", "list"]),
            (&["lease", "other"], "tool lease", &["other"]),
            (&["--", "get"], "tool", &["--", "get"]),
            (&[], "tool", &[]),
        ] {
            assert_eq!(resolve(args), Ok((name.into(), remaining.iter().map(OsString::from).collect())), "{args:?}");
        }
    }

    #[test]
    fn unknown_command_error_lists_similar_names() {
        assert_eq!(resolve(&["x"]).unwrap_err(), "unknown command \"x\" for \"tool\"\nRun 'tool --help' for usage.");
        let expected =
            "unknown command \"gte\" for \"tool\"\n\nDid you mean this?\n\tget\n\nRun 'tool --help' for usage.";
        assert_eq!(resolve(&["gte"]).unwrap_err(), expected);
        assert!(resolve(&["g"]).unwrap_err().contains("\tget\n\tgrant\n"), "the prefix matches both commands");
        assert!(
            resolve(&["--long", "get", "a"]).unwrap_err().contains("\"a\""),
            "a command's own flags must follow its name"
        );
    }

    #[test]
    fn mistyped_flags_and_subcommands_get_suggestions() {
        let path = [&ROOT, ROOT.commands[2]];
        assert_eq!(suggest_flag(&path, "unknown flag: --hx"), " (did you mean hex?)");
        assert_eq!(suggest_flag(&path, "unknown flag: --nonsense"), "");
        assert_eq!(suggest_flag(&path, "flag needs an argument: --hex"), "");
        assert_eq!(
            unknown_subcommand_message(&path, "lst"),
            "unknown command \"lst\" for \"tool lease\" (did you mean list?)"
        );
    }
}
