//! Text helpers shared by the readers of configuration files and JSON.

const EXCERPT_CHARS_MAX: usize = 200;

/// Prepares user input for an error message: truncates it and escapes control characters.
pub fn excerpt(text: &str) -> String {
    let (mut shown, mut chars) = (String::new(), text.chars());
    for c in chars.by_ref().take(EXCERPT_CHARS_MAX) {
        match c {
            '"' | '\'' | '\\' => shown.push(c),
            _ => shown.extend(c.escape_debug()),
        }
    }
    shown.extend(chars.next().map(|_| '…'));
    shown
}

/// Folds a key for comparison with a lowercase ASCII name, as Go's `encoding/json` does.
pub fn fold_case(key: &str) -> String {
    key.to_lowercase().replace('ſ', "s")
}
