//! The format in which `history` and `diff` show Kubernetes objects to an operator.

use std::io::{self, IsTerminal};

use kelson_base::proto::Record;
use kelson_server::readable::{Renderer, diff_lines};

use crate::args::{Flag, Matches, switch};

pub(super) const READABLE: Flag =
    switch("readable", "Show Kubernetes objects as YAML and changes as a diff of lines. On by default on a terminal.");
pub(super) const SHOW_SECRETS: Flag = switch("show-secrets", "Do not mask possible Secrets in the readable format.");

pub(super) struct Readable(Renderer);

impl Readable {
    /// Returns `None` if values are to be printed as quoted bytes.
    pub(crate) fn new(matches: &Matches) -> Option<Self> {
        let is_on = match matches.is_given(READABLE.name) {
            true => matches.is_on(READABLE.name),
            false => io::stdout().is_terminal() && !matches.is_on("hex"),
        };
        is_on.then(|| Self(Renderer::new(matches.is_on(SHOW_SECRETS.name))))
    }

    /// Formats a Kubernetes object and its lease. Returns `None` for any other value.
    pub(crate) fn yaml(&self, record: &Record) -> Option<String> {
        let yaml = self.0.yaml(record.key(), record.value())?;
        Some(match record.lease() {
            0 => yaml,
            lease => format!("# lease {lease:016x}\n{yaml}"),
        })
    }
}

/// Formats the lines that differ, for use below a heading.
pub(super) fn changed_lines(before: &str, after: &str) -> String {
    let lines = diff_lines(before, after);
    indent("  ", if lines.is_empty() { "(no displayed field differs)" } else { &lines })
}

/// Puts a line break and `margin` before each line of `text`.
pub(super) fn indent(margin: &str, text: &str) -> String {
    text.trim_end_matches('\n').split('\n').flat_map(|line| ["\n", margin, line]).collect()
}
