//! The usage of a tool, laid out as cobra does it.

use super::{Command, Flag, Kind, quote::quote};

/// A command's name with those above it.
pub fn name(path: &[&'static Command]) -> String {
    path.iter().map(|command| command.name).collect::<Vec<_>>().join(" ")
}

/// What `--help` shows: what the command is for, and its usage.
pub fn help(path: &[&'static Command]) -> String {
    let (root, command) = (path[0], path[path.len() - 1]);
    if root.closing.is_empty() {
        return usage(path);
    }
    let about = if command.long.is_empty() { command.short } else { command.long };
    format!("{}\n\n{}{}\n", about.trim_end(), usage(path), root.closing)
}

/// How the command is used.
pub fn usage(path: &[&'static Command]) -> String {
    let (command, name) = (path[path.len() - 1], name(path));
    let mut text = "Usage:".to_owned();
    if command.run.is_some() {
        let arguments = if command.usage.is_empty() { String::new() } else { format!(" {}", command.usage) };
        let flags = if command.choices.is_empty() { " [flags]" } else { "" };
        text += &format!("\n  {name}{arguments}{flags}");
    }
    if !command.commands.is_empty() {
        text += &format!("\n  {name} [command]");
    }
    if !command.example.is_empty() {
        text += &format!("\n\nExamples:\n{}", command.example);
    }
    text += &commands(command);
    let own: Vec<_> = command.flags.iter().chain(command.inherited).copied().collect();
    let help = format!("help for {}", command.name);
    let has_help = own.iter().any(|flag| flag.name == "help");
    text += &flags("\n\nFlags:\n", &own, (!has_help).then_some(&help));
    let above: Vec<_> = path[..path.len() - 1].iter().flat_map(|command| command.inherited).copied().collect();
    text += &flags("\n\nGlobal Flags:\n", &above, None);
    if !command.commands.is_empty() {
        text += &format!("\n\nUse \"{name} [command] --help\" for more information about a command.");
    }
    text + "\n"
}

fn commands(command: &Command) -> String {
    let mut listed = command.commands.to_vec();
    listed.sort_by_key(|below| below.name);
    let width = listed.iter().map(|below| below.name.len()).max().unwrap_or_default().max(11);
    let mut groups: Vec<&str> = Vec::new();
    for below in command.commands {
        if !groups.contains(&below.group) {
            groups.push(below.group);
        }
    }
    let list = |group: &&str| {
        let title = if group.is_empty() { "Available Commands:" } else { group };
        let below = listed.iter().filter(|below| below.group == *group);
        let lines = below.map(|below| format!("\n  {:width$} {}", below.name, below.short));
        format!("\n\n{title}{}", lines.collect::<String>())
    };
    groups.iter().map(list).collect()
}

fn flags(title: &str, flags: &[Flag], help: Option<&String>) -> String {
    let shown: Vec<_> = flags.iter().filter(|flag| !flag.is_hidden).copied().collect();
    let text = describe(&shown, help.map(String::as_str));
    if text.is_empty() { text } else { format!("{title}{}", text.trim_end()) }
}

/// The flags in order, one a line; `help` is what is said of `--help`.
pub fn describe(flags: &[Flag], help: Option<&str>) -> String {
    let mut lines: Vec<_> = flags.iter().map(|flag| (flag.name, left(flag), right(flag))).collect();
    lines.extend(help.map(|help| ("help", "  -h, --help".to_owned(), help.to_owned())));
    lines.sort_by_key(|(name, ..)| *name);
    let width = lines.iter().map(|(_, left, _)| left.len()).max().unwrap_or_default();
    lines.iter().map(|(_, left, right)| format!("{left:width$}   {right}\n")).collect()
}

fn left(flag: &Flag) -> String {
    let short = flag.short.map_or("    ".to_owned(), |short| format!("-{short}, "));
    let value = match flag.kind {
        Kind::Text => " string",
        Kind::Switch => "",
        Kind::Int => " int",
        Kind::Uint => " uint",
        Kind::Duration => " duration",
        Kind::Interval => " [seconds]",
        Kind::List => " strings",
    };
    format!("  {short}--{}{value}", flag.name)
}

fn right(flag: &Flag) -> String {
    match flag.kind {
        _ if flag.default.is_empty() => flag.help.to_owned(),
        Kind::Int | Kind::Uint if flag.default == "0" => flag.help.to_owned(),
        Kind::Switch if flag.default == "false" => flag.help.to_owned(),
        Kind::Text => format!("{} (default {})", flag.help, quote(flag.default)),
        Kind::List => format!("{} (default [{}])", flag.help, flag.default),
        _ => format!("{} (default {})", flag.help, flag.default),
    }
}
