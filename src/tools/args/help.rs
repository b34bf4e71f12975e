//! Renders help and usage text in cobra's layout. A `path` lists the commands from the root to the
//! selected command.

use super::quote::quote;
use super::{Command, Flag, Kind};

/// Returns the full name of a command, such as `etcdctl lease grant`.
pub(crate) fn full_name(path: &[&'static Command]) -> String {
    path.iter().map(|command| command.name).collect::<Vec<_>>().join(" ")
}

/// Renders the output of `--help`: the description, the usage and the footer.
pub(crate) fn render(path: &[&'static Command]) -> String {
    let (root, command) = (path[0], path[path.len() - 1]);
    if root.footer.is_empty() {
        return usage(path);
    }
    let description = if command.long.is_empty() { command.short } else { command.long };
    format!("{}\n\n{}{}\n", description.trim_end(), usage(path), root.footer)
}

/// Renders the synopsis, examples, subcommands and flags.
pub(crate) fn usage(path: &[&'static Command]) -> String {
    let (command, name) = (path[path.len() - 1], full_name(path));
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
    text += &render_commands(command);
    let local: Vec<_> = command.flags.iter().chain(command.persistent_flags).copied().collect();
    let help = format!("help for {}", command.name);
    let has_help = local.iter().any(|flag| flag.name == "help");
    text += &render_flag_section("\n\nFlags:\n", &local, (!has_help).then_some(&help));
    let global: Vec<_> = path[..path.len() - 1].iter().flat_map(|command| command.persistent_flags).copied().collect();
    text += &render_flag_section("\n\nGlobal Flags:\n", &global, None);
    if !command.commands.is_empty() {
        text += &format!("\n\nUse \"{name} [command] --help\" for more information about a command.");
    }
    text + "\n"
}

fn render_commands(command: &Command) -> String {
    let mut sorted = command.commands.to_vec();
    sorted.sort_by_key(|child| child.name);
    let width = sorted.iter().map(|child| child.name.len()).max().unwrap_or_default().max(11);
    let mut groups: Vec<&str> = Vec::new();
    for child in command.commands {
        if !groups.contains(&child.group) {
            groups.push(child.group);
        }
    }
    let render_group = |group: &&str| {
        let title = if group.is_empty() { "Available Commands:" } else { group };
        let child = sorted.iter().filter(|child| child.group == *group);
        let lines = child.map(|child| format!("\n  {:width$} {}", child.name, child.short));
        format!("\n\n{title}{}", lines.collect::<String>())
    };
    groups.iter().map(render_group).collect()
}

fn render_flag_section(title: &str, flags: &[Flag], help: Option<&String>) -> String {
    let visible: Vec<_> = flags.iter().filter(|flag| !flag.is_hidden).copied().collect();
    let text = render_flags(&visible, help.map(String::as_str));
    if text.is_empty() { text } else { format!("{title}{}", text.trim_end()) }
}

/// Renders one line per flag, sorted by name. If `help` is set, adds `--help` with that
/// description.
pub(crate) fn render_flags(flags: &[Flag], help: Option<&str>) -> String {
    let mut lines: Vec<_> = flags.iter().map(|flag| (flag.name, flag_synopsis(flag), flag_description(flag))).collect();
    lines.extend(help.map(|help| ("help", "  -h, --help".to_owned(), help.to_owned())));
    lines.sort_by_key(|(name, ..)| *name);
    let width = lines.iter().map(|(_, left, _)| left.len()).max().unwrap_or_default();
    lines.iter().map(|(_, left, right)| format!("{left:width$}   {right}\n")).collect()
}

fn flag_synopsis(flag: &Flag) -> String {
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

fn flag_description(flag: &Flag) -> String {
    match flag.kind {
        _ if flag.default.is_empty() => flag.help.to_owned(),
        Kind::Int | Kind::Uint if flag.default == "0" => flag.help.to_owned(),
        Kind::Switch if flag.default == "false" => flag.help.to_owned(),
        Kind::Text => format!("{} (default {})", flag.help, quote(flag.default)),
        Kind::List => format!("{} (default [{}])", flag.help, flag.default),
        _ => format!("{} (default {})", flag.help, flag.default),
    }
}
