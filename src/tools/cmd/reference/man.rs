//! `kelson man`: the help of the server and of each command, as one man page.

use kelson_base::config::help;

use super::help_pages;
use crate::args::Command;

/// The `man` command.
pub(crate) const COMMAND: Command = Command {
    name: "man",
    short: "Prints the man page, in roff format",
    example: "  kelson man | man -l -",
    args: Some(0),
    run_blocking: Some(|_| Ok(page())),
    ..Command::EMPTY
};

fn page() -> String {
    let mut page = format!(".TH KELSON 1 \"\" \"kelson {}\"\n.nh\n.ad l\n", help::display_version());
    page += ".SH NAME\nkelson, etcd \\- a replicated key\\-value store that speaks etcd's v3 API\n";
    for (name, text) in [("synopsis".to_owned(), help::text())].into_iter().chain(help_pages()) {
        page += &format!(".SH {}\n{}", escape(&name.to_uppercase()), to_roff(&text));
    }
    page
}

/// Converts help text. Prose and flag descriptions are refilled; other indented lines keep their layout.
fn to_roff(help: &str) -> String {
    let mut roff = String::new();
    for paragraph in help.split("\n\n") {
        let (title, body) = paragraph.split_once(":\n").unwrap_or_default();
        if !title.contains('\n') && body.starts_with("  -") {
            roff += &format!(".SS {}\n", escape(title));
            roff.extend(body.lines().map(|line| match line.starts_with("  -") {
                true => format!(".TP\n\\fB{}\\fR\n", escape(line.trim_start())),
                false => escape(line.trim_start()) + "\n",
            }));
        } else {
            roff += ".PP\n";
            roff.extend(paragraph.lines().map(|line| match line.starts_with(' ') {
                true => format!(".nf\n{}\n.fi\n", escape(line)),
                false => escape(line) + "\n",
            }));
        }
    }
    roff
}

/// The leading `\&` keeps a line that starts with a dot from being read as a request.
fn escape(line: &str) -> String {
    let escaped = line.chars().map(|character| match character {
        '\\' => "\\e".to_owned(),
        '-' => "\\-".to_owned(),
        '\'' => "\\(aq".to_owned(),
        // groff does not read UTF-8 by default.
        _ if !character.is_ascii() => format!("\\[u{:04X}]", u32::from(character)),
        _ => character.to_string(),
    });
    format!("\\&{}", escaped.collect::<String>())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn flags_become_tagged_paragraphs_and_text_is_escaped() {
        let roff = to_roff(".a\n  b \\\n\nFlags:\n  --c 'd'\n    E…\n");
        let expected = r".PP|\&.a|.nf|\&  b \e|.fi|.SS \&Flags|.TP|\fB\&\-\-c \(aqd\(aq\fR|\&E\[u2026]|";
        assert_eq!(roff.replace('\n', "|"), expected);
    }
}
