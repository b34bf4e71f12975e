//! Makes text from clients and servers safe to print on a terminal, and formats figures for it.

/// Characters shown of a member name, key prefix or version.
pub const NAME_CHARS_MAX: usize = 48;
/// Characters shown of an error or another sentence.
pub const MESSAGE_CHARS_MAX: usize = 600;

/// Escapes control and bidirectional characters, and truncates the result with `…`.
pub fn printable(text: &str, chars_max: usize) -> String {
    let escaped = crate::escape::text(text);
    match escaped.char_indices().nth(chars_max) {
        Some((end, _)) => format!("{}…", &escaped[..end]),
        None => escaped,
    }
}

/// Replaces the middle of a long text with `…`, because names often differ only at the end.
pub fn shorten(text: &str, chars_max: usize) -> String {
    let count = text.chars().count();
    if count <= chars_max {
        return text.to_owned();
    }
    let (head, tail) = (chars_max / 2, chars_max.saturating_sub(1) / 2);
    text.chars().take(head).chain(['…']).chain(text.chars().skip(count - tail)).collect()
}

/// Quotes an argument of a suggested command, so that pasting the command runs nothing else.
pub fn shell_quote(text: &str) -> String {
    crate::shell::shell_quote(&printable(text, MESSAGE_CHARS_MAX / 3))
}

/// Formats a count with a regular noun: `1 key`, `2 keys`.
pub fn plural(count: impl std::fmt::Display, noun: &str) -> String {
    let count = count.to_string();
    format!("{count} {noun}{}", if count == "1" { "" } else { "s" })
}

/// Formats seconds as milliseconds: `0.0123` becomes `12.3 ms`.
pub fn format_millis(seconds: f64) -> String {
    format!("{:.1} ms", seconds * 1000.0)
}
