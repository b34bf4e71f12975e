//! Shell completion and the `help` command. `completion SHELL` prints a script, which calls the
//! hidden `__complete` command to get the candidates at the cursor.

use std::ffi::OsString;

use super::{Command, ExitError, Kind, Matches, help, print, resolve};

/// The hidden command that the scripts call with the words up to the cursor. The last word is the
/// one to complete.
pub(crate) const COMPLETE_COMMAND: &str = "__complete";
/// The supported shells.
pub(crate) const SHELLS: &[&str] = &["bash", "zsh", "fish", "powershell"];

/// Bash also splits words at `:`, `=` and `@`, so the script first joins the parts of each argument.
const BASH: &str = r#"_TOOL() {
    local IFS=$'\n' words=() word previous=
    for word in "${COMP_WORDS[@]:1:COMP_CWORD}"; do
        if [[ ${#words[@]} -gt 0 && ($word =~ ^[:=@]+$ || $previous =~ ^[:=@]+$) ]]; then
            words[${#words[@]}-1]+=$word
        else
            words+=("$word")
        fi
        previous=$word
    done
    COMPREPLY=($("${COMP_WORDS[0]/#\~\//$HOME/}" __complete "${words[@]}" 2>/dev/null | cut -f1))
}
complete -o default -F _TOOL TOOL
"#;
const ZSH: &str = r#"#compdef TOOL
_TOOL() {
    local -a found
    found=("${(@f)$("${words[1]}" __complete "${(@)words[2,CURRENT]}" 2>/dev/null | sed 's/:/\\:/g; s/\t/:/')}")
    [[ -n "$found" ]] && _describe TOOL found || _files
}
if [[ "${funcstack[1]}" = _TOOL ]]; then _TOOL "$@"; else compdef _TOOL TOOL; fi
"#;
const FISH: &str = r#"complete -c TOOL -a '(set -l words (commandline -opc); $words[1] __complete $words[2..-1] (commandline -ct) 2>/dev/null)'
"#;
const POWERSHELL: &str = r#"Register-ArgumentCompleter -Native -CommandName 'TOOL' -ScriptBlock {
    param($word, $line, $cursor)
    $words = @($line.CommandElements | Select-Object -Skip 1 | ForEach-Object { "$_" })
    if ($word -eq '') { $words += '""' }
    & 'TOOL' __complete @words 2>$null | ForEach-Object {
        $name, $about = $_ -split "`t", 2
        [System.Management.Automation.CompletionResult]::new($name, $name, 'ParameterValue', "$about ")
    }
}
"#;

/// Runs `completion SHELL`.
pub(crate) async fn print_script(matches: Matches) -> Result<(), ExitError> {
    let script = match &matches.args[0][..] {
        b"bash" => BASH,
        b"zsh" => ZSH,
        b"fish" => FISH,
        _ => POWERSHELL,
    };
    print(script.replace("TOOL", matches.path[0].name))
}

/// Returns the completions of the last word, one per line, each followed by a tab and a
/// description.
pub(crate) fn completions(root: &'static Command, mut words: Vec<OsString>) -> String {
    let last = words.pop().unwrap_or_default().to_string_lossy().into_owned();
    let previous = words.last().map(|word| word.to_string_lossy().into_owned()).unwrap_or_default();
    let Ok((path, _)) = resolve::find(root, words) else { return String::new() };
    let (command, flags) = (path[path.len() - 1], resolve::flags(&path));
    let takes_value = |name: &str| flags.iter().any(|flag| flag.name == name && flag.kind != Kind::Switch);
    let candidates: Vec<(String, &str)> = match last.starts_with('-') {
        _ if previous.strip_prefix("--").is_some_and(takes_value) => Vec::new(),
        true => flags.iter().map(|flag| (format!("--{}", flag.name), flag.help)).collect(),
        false => arguments(command),
    };
    render(candidates, &last)
}

/// Returns a command's subcommands and fixed arguments, with their descriptions.
pub(crate) fn arguments(command: &Command) -> Vec<(String, &'static str)> {
    let children = command.commands.iter().map(|child| (child.name.to_owned(), child.short));
    children.chain(command.choices.iter().map(|choice| (choice.to_string(), ""))).collect()
}

/// Lists the candidates that start with `prefix`, in the format that the scripts read.
pub(crate) fn render(mut candidates: Vec<(String, &str)>, prefix: &str) -> String {
    candidates.retain(|(name, _)| name.starts_with(prefix));
    candidates.sort();
    candidates.dedup_by(|next, first| next.0 == first.0);
    candidates
        .iter()
        .map(|(name, description)| format!("{name}\t{}\n", description.lines().next().unwrap_or_default()))
        .collect()
}

/// Runs `help [command]`.
pub(crate) async fn print_help(matches: Matches) -> Result<(), ExitError> {
    let root = matches.path[0];
    let words = matches.args.iter().map(|word| String::from_utf8_lossy(word).into_owned()).collect::<Vec<_>>();
    match resolve::find(root, words.iter().map(OsString::from).collect()) {
        Ok((path, _)) => print(help::render(&path)),
        Err(_) => {
            let words: Vec<_> = words.iter().map(|word| format!("`{word}`")).collect();
            super::print_stderr(&format!(
                "Unknown help topic [{}]\n{}",
                words.join(" "),
                help::usage(&[root]).trim_end()
            ));
            Ok(())
        }
    }
}
