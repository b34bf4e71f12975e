//! Quoting for the commands that messages suggest to an operator.

/// Quotes an argument, so that pasting the command into a POSIX shell runs nothing else.
pub fn shell_quote(text: &str) -> String {
    let is_plain = text.chars().all(|c| c.is_alphanumeric() || "-_.,:/".contains(c));
    if is_plain { text.to_owned() } else { format!("'{}'", text.replace('\'', r"'\''")) }
}
