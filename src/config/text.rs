//! Text helpers shared by the readers of settings, configuration files, key files and JSON.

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

/// Decodes UTF-8, or UTF-16 with a byte order mark, and removes the mark.
pub fn decode(bytes: &[u8]) -> Result<String, String> {
    let invalid = |before: &str| {
        let line = before.matches('\n').count() + 1;
        format!("line {line}: invalid encoding: expected UTF-8, or UTF-16 with a byte order mark")
    };
    let unit = match bytes {
        [0xff, 0xfe, ..] => u16::from_le_bytes,
        [0xfe, 0xff, ..] => u16::from_be_bytes,
        _ => {
            let text = str::from_utf8(bytes);
            let text = text.map_err(|error| invalid(&String::from_utf8_lossy(&bytes[..error.valid_up_to()])))?;
            return Ok(text.trim_start_matches('\u{feff}').to_owned());
        }
    };
    let (pairs, rest) = bytes[2..].as_chunks();
    let mut text = String::new();
    for decoded in char::decode_utf16(pairs.iter().copied().map(unit)) {
        text.push(decoded.map_err(|_| invalid(&text))?);
    }
    if rest.is_empty() { Ok(text) } else { Err(invalid(&text)) }
}

/// Converts CR and CRLF to LF, and removes byte order marks, which concatenated files also have in
/// the middle.
pub fn normalize_lines(text: &str) -> String {
    text.replace("\r\n", "\n").replace('\r', "\n").replace('\u{feff}', "")
}

/// Decodes a file as any editor saves it, with [`normalize_lines`]. Invalid bytes are replaced.
pub fn decode_lines(file: &[u8]) -> String {
    normalize_lines(&decode(file).unwrap_or_else(|_| String::from_utf8_lossy(file).into_owned()))
}

/// Returns true for a straight or typographic quotation mark.
pub fn is_quote(c: char) -> bool {
    matches!(c, '"' | '\'' | '“' | '”' | '‘' | '’')
}

/// Names a character that an editor or a missing shell has probably left in a name or value.
pub fn stray_character(text: &str) -> Option<String> {
    let ends = || text.chars().next().into_iter().chain(text.chars().next_back());
    if text.contains('\r') {
        Some("a carriage return (\\r), as from Windows line endings".into())
    } else if text.contains('\u{feff}') {
        Some("a byte order mark (U+FEFF)".into())
    } else if let Some(quote) = ends().find(|c| is_quote(*c)) {
        Some(format!("a leftover quote ({quote})"))
    } else {
        let space = ends().find(|c| c.is_whitespace() || *c == '\u{200b}')?;
        Some(format!("leading or trailing white space (U+{:04X})", u32::from(space)))
    }
}

/// Reduces a name to its lowercase letters and digits.
pub(super) fn letters(name: &str) -> String {
    name.chars().filter(char::is_ascii_alphanumeric).map(|c| c.to_ascii_lowercase()).collect()
}
