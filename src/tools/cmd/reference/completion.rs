//! `kelson completion`, and the candidates that its scripts request.

use std::ffi::OsString;

use kelson_base::config::flags as server_flags;

use super::PATHS;
use crate::args::{Command, complete, resolve};
use crate::{etcdctl, etcdutl};

/// The `completion` command.
pub(crate) const COMMAND: Command = Command {
    name: "completion",
    usage: "bash|zsh|fish|powershell",
    short: "Prints a script that completes kelson's commands and flags",
    example: "  source <(kelson completion bash)",
    choices: complete::SHELLS,
    args: Some(1),
    run: Some(|matches| Box::pin(complete::print_script(matches))),
    ..Command::EMPTY
};

/// Lists the completions of the last word. `commands` has the top-level names and their summaries.
/// If the list is empty, the shell completes a file name.
pub(crate) fn candidates(commands: impl Iterator<Item = (&'static str, &'static str)>, words: &[OsString]) -> String {
    let text: Vec<_> = words.iter().map(|word| word.to_str().unwrap_or_default()).collect();
    let (last, before) = text.split_last().unwrap_or((&"", &[]));
    let found = match before {
        ["ctl", ..] => return complete::completions(&etcdctl::ROOT, words[1..].to_vec()),
        ["utl", ..] => return complete::completions(&etcdutl::ROOT, words[1..].to_vec()),
        _ if last.starts_with('-') => {
            flags(before).into_iter().map(|(name, help)| (format!("--{name}"), help)).collect()
        }
        [] | ["help"] => commands.map(|(name, summary)| (name.to_owned(), summary)).collect(),
        ["gateway" | "grpc-proxy"] => vec![("start".to_owned(), "Start the proxy")],
        [name] => forms(name).flat_map(|[_, command]| complete::arguments(command)).collect(),
        _ => Vec::new(),
    };
    complete::render(found, last)
}

fn forms(name: &str) -> impl Iterator<Item = [&'static Command; 2]> {
    PATHS.iter().copied().filter(move |[_, command]| command.name == name)
}

/// Returns the name and description of each flag of the command that `words` select.
fn flags(words: &[&str]) -> Vec<(&'static str, &'static str)> {
    let name = words.first().copied().filter(|word| !word.starts_with('-')).unwrap_or("server");
    let mut found = Vec::new();
    if ["server", "dev", "check-config"].contains(&name) {
        found.extend(server_flags::GROUPS.iter().flat_map(|group| group.flags).map(|flag| (flag.name, flag.help)));
        found.extend([("config-file", "Read settings from a file."), ("help", ""), ("version", "")]);
    }
    for [parent, command] in forms(name) {
        let mut path = vec![parent, command];
        path.extend(command.commands.iter().find(|child| words.get(1) == Some(&child.name)));
        found.extend(resolve::flags(&path).iter().map(|flag| (flag.name, flag.help)));
    }
    found
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn completes_commands_and_only_their_own_flags() {
        for (line, expected) in [
            ("t", "top"),
            ("--name a --listen-client-u", "--listen-client-urls"),
            ("--data-dir ", ""),
            ("dev --chaos-", "--chaos-interval"),
            ("dev --data-d", "--data-dir"),
            ("top --endpoints", "--endpoints"),
            ("top --listen", ""),
            ("snapshot s", "save status"),
            ("snapshot restore a.db --data-d", "--data-dir"),
            ("gateway ", "start"),
            ("completion z", "zsh"),
            ("ctl endpoint hea", "health"),
            ("unknown --", ""),
        ] {
            let words: Vec<_> = line.split(' ').map(OsString::from).collect();
            let found = candidates([("top", ""), ("dev", "")].into_iter(), &words);
            let names: Vec<_> = found.lines().map(|line| line.split_once('\t').unwrap().0).collect();
            assert_eq!(names.join(" "), expected, "{line}");
        }
    }
}
