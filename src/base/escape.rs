//! Escapes and truncates client-chosen text (keys, user names, member names) for metric labels,
//! logs and terminals.

use std::borrow::Cow;

/// The longest result of [`name`].
const NAME_BYTES_MAX: usize = 128;
/// An ellipsis and eight hexadecimal digits.
const SUFFIX_BYTES: usize = '…'.len_utf8() + 8;

/// Control characters, line separators and bidirectional controls: a terminal acts on them.
pub fn is_unsafe(character: char) -> bool {
    character.is_control()
        || matches!(character, '\u{61c}' | '\u{200e}' | '\u{200f}' | '\u{2028}'..='\u{202e}' | '\u{2066}'..='\u{2069}')
}

/// Escapes unsafe characters and invalid UTF-8, as in `\n`, `\x1b` and `\u{202e}`.
pub fn text(bytes: impl AsRef<[u8]>) -> String {
    let mut escaped = String::new();
    for chunk in bytes.as_ref().utf8_chunks() {
        for character in chunk.valid().chars() {
            match character {
                _ if !is_unsafe(character) => escaped.push(character),
                '\0'..='\x7f' => escaped.extend((character as u8).escape_ascii().map(char::from)),
                _ => escaped.extend(character.escape_unicode()),
            }
        }
        escaped.extend(chunk.invalid().escape_ascii().map(char::from));
    }
    escaped
}

/// Like [`text`], but 128 bytes at most. A truncated name ends with a checksum of the full name,
/// which keeps names with a common beginning distinct.
pub fn name(bytes: impl AsRef<[u8]>) -> String {
    let bytes = bytes.as_ref();
    let escaped = text(&bytes[..bytes.len().min(NAME_BYTES_MAX + 1)]);
    if escaped.len() <= NAME_BYTES_MAX {
        return escaped;
    }
    let kept = &escaped[..escaped.floor_char_boundary(NAME_BYTES_MAX - SUFFIX_BYTES)];
    format!("{kept}…{:08x}", crc32c::crc32c(bytes))
}

/// Keeps at most `bytes_max` bytes of a text, and appends the original length if it was longer.
pub fn truncate(text: &mut String, bytes_max: usize) {
    if text.len() > bytes_max {
        *text = format!("{}… ({} bytes)", &text[..text.floor_char_boundary(bytes_max)], text.len());
    }
}

/// Escapes the unsafe characters that JSON allows in strings. The document's value is unchanged.
pub fn json(document: &str) -> Cow<'_, str> {
    let needs_escape = |character: char| character >= '\x7f' && is_unsafe(character);
    if !document.contains(needs_escape) {
        return document.into();
    }
    let mut escaped = String::with_capacity(document.len());
    for character in document.chars() {
        if needs_escape(character) {
            escaped += &format!("\\u{:04x}", u32::from(character));
        } else {
            escaped.push(character);
        }
    }
    escaped.into()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_unsafe_characters_and_invalid_bytes_are_escaped() {
        assert_eq!(name("/größe/\"鍵\""), "/größe/\"鍵\"");
        assert_eq!(name("\x1b[2J\r\n\0\x7f\u{9b}\u{202e}"), r"\x1b[2J\r\n\x00\x7f\u{9b}\u{202e}");
        assert_eq!(name(b"a\xff"), r"a\xff");
    }

    #[test]
    fn long_names_are_truncated_and_stay_distinct() {
        assert_eq!(name("a".repeat(NAME_BYTES_MAX)), "a".repeat(NAME_BYTES_MAX));
        for unit in ["a", "é", "\x1b", "🔑"] {
            let [first, second] = ["1", "2"].map(|end| name(unit.repeat(NAME_BYTES_MAX) + end));
            assert!(first.len() <= NAME_BYTES_MAX && first != second, "{first}");
        }
    }

    #[test]
    fn escaped_json_has_the_same_value() {
        let value = serde_json::json!(["\\\x7f\x1b\u{9b}\u{2028}"]);
        let escaped = json(&format!("{value:#}")).into_owned();
        assert!(!escaped.replace('\n', "").contains(is_unsafe), "{escaped:?}");
        assert_eq!(serde_json::from_str::<serde_json::Value>(&escaped).unwrap(), value);
    }
}
