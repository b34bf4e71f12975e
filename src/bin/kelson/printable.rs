//! Makes text from clients and servers safe to print on a terminal, for `top` and `explain`.

/// Characters shown of a member name, key prefix or version.
pub const NAME_CHARS_MAX: usize = 48;
/// Characters shown of an error or another sentence.
pub const MESSAGE_CHARS_MAX: usize = 600;

/// Escapes control and bidirectional characters, and truncates the result with `…`.
pub fn printable(text: &str, chars_max: usize) -> String {
    let escaped = kelson::internal::base::escape::text(text);
    match escaped.char_indices().nth(chars_max) {
        Some((end, _)) => format!("{}…", &escaped[..end]),
        None => escaped,
    }
}

/// Quotes an argument of a suggested command, so that pasting the command runs nothing else.
pub fn shell_quote(text: &str) -> String {
    let text = printable(text, MESSAGE_CHARS_MAX / 3);
    let is_plain = text.chars().all(|c| c.is_alphanumeric() || "-_.,:/".contains(c));
    if is_plain { text } else { format!("'{}'", text.replace('\'', r"'\''")) }
}
