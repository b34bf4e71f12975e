//! The formats in which `history` and `diff` show values. Each masks those that may be a Secret.

use std::io::{self, IsTerminal};

use kelson::internal::readable::{Renderer, diff_lines};
use kelson::proto::Record;
use serde_json::{Value, json};

use super::{Output, base64};
use crate::args::{Flag, Matches, switch};

pub(super) const READABLE: Flag =
    switch("readable", "Show Kubernetes objects as YAML and changes as a diff of lines. On by default on a terminal.");
pub(super) const SHOW_SECRETS: Flag = switch("show-secrets", "Do not mask the values that may be Kubernetes Secrets.");

pub(super) struct Readable {
    renderer: Renderer,
    /// False if objects are printed as quoted bytes.
    pub is_on: bool,
}

impl Readable {
    pub fn new(matches: &Matches) -> Self {
        let is_on = match matches.is_given(READABLE.name) {
            true => matches.is_on(READABLE.name),
            false => io::stdout().is_terminal() && !matches.is_on("hex"),
        };
        Self { renderer: Renderer::new(matches.is_on(SHOW_SECRETS.name)), is_on }
    }

    /// Formats a Kubernetes object and its lease. Returns `None` for any other value.
    pub fn yaml(&self, record: &Record) -> Option<String> {
        let yaml = self.is_on.then(|| self.renderer.yaml(record.key(), record.value()))??;
        Some(match record.lease() {
            0 => yaml,
            lease => format!("# lease {lease:016x}\n{yaml}"),
        })
    }

    /// Formats a value and its lease on one line.
    pub fn quoted(&self, record: &Record, output: Output) -> String {
        let value = self.renderer.placeholder(record.key(), record.value());
        let value = value.unwrap_or_else(|| output.quote(record.value()));
        match record.lease() {
            0 => value,
            lease => format!("{value} (lease {lease:016x})"),
        }
    }

    /// Formats a record as `etcdctl get -w json` does. A masked one has `masked` in place of `value`.
    pub fn json(&self, record: &Record) -> Value {
        let mut fields = json!({
            "key": base64(record.key()),
            "create_revision": record.create_revision(),
            "mod_revision": record.mod_revision(),
            "version": record.version(),
            "lease": record.lease(),
        });
        match self.renderer.placeholder(record.key(), record.value()) {
            Some(placeholder) => fields["masked"] = placeholder.into(),
            None => fields["value"] = base64(record.value()).into(),
        }
        fields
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
