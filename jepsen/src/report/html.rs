//! The style sheet and formatting helpers that the HTML reports share.

use std::fmt::Write as _;

/// The style sheet of all reports.
pub(super) const STYLE: &str = "body{font:14px/1.5 system-ui,sans-serif;margin:2em auto;max-width:1000px;padding:0 1em;color:#1b1f24;background:#fff}\
h1{font-size:1.4em;padding:.6em .8em;border-radius:6px;color:#fff}h2{font-size:1.1em;margin-top:2em}\
.valid{background:#1a7f37}.invalid{background:#c0262d}.inconclusive{background:#9a6700}\
table{border-collapse:collapse;width:100%}td,th{border-bottom:1px solid #d8dee4;padding:.3em .5em;text-align:left;vertical-align:top;\
overflow-wrap:anywhere}th,td:first-child{white-space:nowrap}pre{background:#f3f5f7;padding:.7em;border-radius:6px;white-space:pre-wrap;overflow-wrap:anywhere}\
svg{display:block;width:100%;height:auto}svg text{font:11px system-ui,sans-serif;fill:#1b1f24}.scroll{overflow-x:auto}\
.checkers td{overflow-wrap:normal}";

/// Renders a header row.
pub(super) fn head(names: &[&str]) -> String {
    format!("<tr>{}</tr>", names.iter().map(|name| format!("<th>{name}</th>")).collect::<String>())
}

/// Appends a row. The cells must already be escaped.
pub(super) fn row(rows: &mut String, cells: &[&str]) {
    let cells: String = cells.iter().map(|cell| format!("<td>{cell}</td>")).collect();
    write!(rows, "<tr>{cells}</tr>").expect("writing to a String cannot fail");
}

/// Converts nanoseconds to seconds.
pub(super) fn seconds(nanoseconds: u64) -> f64 {
    nanoseconds as f64 / 1e9
}

/// Escapes text for HTML.
pub(super) fn escape(text: &str) -> String {
    text.replace('&', "&amp;").replace('<', "&lt;").replace('>', "&gt;").replace('"', "&quot;")
}
