//! Which command is meant: its words stand anywhere among the flags, and the beginning of one is enough.

use std::ffi::OsString;

use kelson::config::suggest::{is_near, meant};

use super::{Command, ExitError, Flag, Kind, help, quote::quote};

/// Every command has it, but it is no flag yet while its words are looked for, unless the table names it: what follows
/// it there is taken for its value.
static HELP: Flag = super::switch("help", "").short('h');

/// The commands from the root to the one that is meant, and the arguments without their names.
pub fn find(
    root: &'static Command,
    mut args: Vec<OsString>,
) -> Result<(Vec<&'static Command>, Vec<OsString>), ExitError> {
    let mut path = vec![root];
    loop {
        let command = *path.last().expect("the root is in it");
        let Some(at) = first_word(&args, &declared(&path)) else { return Ok((path, args)) };
        let word = args[at].to_string_lossy().into_owned();
        match next(command, &word) {
            Some(below) => {
                args.remove(at);
                path.push(below);
            }
            None if path.len() == 1 => {
                let (name, meant) = (quote(&word), suggestions(root, &word));
                return Err(ExitError::error(format!(
                    "unknown command {name} for {}{meant}\nRun '{} --help' for usage.",
                    quote(root.name),
                    help::name(&path)
                )));
            }
            None => return Ok((path, args)),
        }
    }
}

/// All flags that a command has: its own, and those of every command above it.
pub fn flags(path: &[&'static Command]) -> Vec<&'static Flag> {
    let mut flags = declared(path);
    if flags.iter().all(|flag| flag.name != HELP.name) {
        flags.push(&HELP);
    }
    flags
}

/// Without the one that every command gets.
fn declared(path: &[&'static Command]) -> Vec<&'static Flag> {
    let own = path.last().into_iter().flat_map(|command| command.flags);
    own.chain(path.iter().rev().flat_map(|command| command.inherited)).collect()
}

/// Where the first argument is that is neither a flag nor a flag's value. What is no flag here may be one further down,
/// and is taken to have a value.
fn first_word(args: &[OsString], flags: &[&Flag]) -> Option<usize> {
    let mut at = 0;
    while let Some(arg) = args.get(at) {
        let arg = arg.to_string_lossy();
        let is_switch =
            |is_meant: &dyn Fn(&Flag) -> bool| flags.iter().any(|flag| flag.kind == Kind::Switch && is_meant(flag));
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
            () if has_value => at += 2,
            () if arg.starts_with('-') || arg.is_empty() => at += 1,
            () => return Some(at),
        }
    }
    None
}

/// The command with this name, or the only one whose name begins so.
fn next(command: &Command, word: &str) -> Option<&'static Command> {
    let exact = command.commands.iter().find(|below| below.name == word);
    let mut beginning = command.commands.iter().filter(|below| below.name.starts_with(word));
    exact.or_else(|| beginning.next().filter(|_| beginning.next().is_none())).copied()
}

fn suggestions(root: &Command, word: &str) -> String {
    let word = word.to_lowercase();
    let near: String =
        root.commands.iter().filter(|c| is_near(&word, c.name)).map(|c| format!("\t{}\n", c.name)).collect();
    if near.is_empty() { near } else { format!("\n\nDid you mean this?\n{near}") }
}

/// What may stand behind the complaint about a flag that there is not.
pub fn meant_flag(path: &[&'static Command], complaint: &str) -> String {
    let unknown = complaint.strip_prefix("unknown flag: --");
    unknown.map_or_else(String::new, |name| meant(name, flags(path).iter().map(|flag| flag.name)))
}

/// That a command has none of this name below it.
pub fn unknown_below(path: &[&'static Command], word: &str) -> String {
    let names = path.last().into_iter().flat_map(|command| command.commands).map(|below| below.name);
    format!("unknown command {} for {}{}", quote(word), quote(help::name(path)), meant(word, names))
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::args::{switch, text};

    const ROOT: Command = Command {
        name: "tool",
        inherited: &[text("out", "", "").short('w'), switch("hex", "")],
        commands: &[
            &Command { name: "get", ..Command::EMPTY },
            &Command { name: "grant", ..Command::EMPTY },
            &Command { name: "lease", commands: &[&Command { name: "list", ..Command::EMPTY }], ..Command::EMPTY },
        ],
        ..Command::EMPTY
    };

    fn found(args: &[&str]) -> Result<(String, Vec<OsString>), String> {
        let found = find(&ROOT, args.iter().map(OsString::from).collect());
        found.map(|(path, args)| (help::name(&path), args)).map_err(|failure| failure.text.unwrap())
    }

    #[test]
    fn a_command_is_found_among_flags_and_by_its_beginning() {
        for (args, name, left) in [
            (&["get", "a"][..], "tool get", &["a"][..]),
            (&["-w", "get", "ge", "lease"], "tool get", &["-w", "get", "lease"]),
            (&["--hex", "l", "--out=x", "list", "list"], "tool lease list", &["--hex", "--out=x", "list"]),
            (&["lease", "other"], "tool lease", &["other"]),
            (&["--", "get"], "tool", &["--", "get"]),
            (&[], "tool", &[]),
        ] {
            assert_eq!(found(args), Ok((name.into(), left.iter().map(OsString::from).collect())), "{args:?}");
        }
    }

    #[test]
    fn an_unknown_command_is_named_with_those_that_are_near() {
        assert_eq!(found(&["x"]).unwrap_err(), "unknown command \"x\" for \"tool\"\nRun 'tool --help' for usage.");
        let slip = "unknown command \"gte\" for \"tool\"\n\nDid you mean this?\n\tget\n\nRun 'tool --help' for usage.";
        assert_eq!(found(&["gte"]).unwrap_err(), slip);
        assert!(found(&["g"]).unwrap_err().contains("\tget\n\tgrant\n"), "one letter fits both");
        assert!(found(&["--long", "get", "a"]).unwrap_err().contains("\"a\""), "a flag of a command comes behind it");
    }

    #[test]
    fn slips_in_flags_and_below_commands_are_known() {
        let path = [&ROOT, ROOT.commands[2]];
        assert_eq!(meant_flag(&path, "unknown flag: --hx"), " (did you mean hex?)");
        assert_eq!(meant_flag(&path, "unknown flag: --nonsense"), "");
        assert_eq!(meant_flag(&path, "flag needs an argument: --hex"), "");
        assert_eq!(unknown_below(&path, "lst"), "unknown command \"lst\" for \"tool lease\" (did you mean list?)");
    }
}
