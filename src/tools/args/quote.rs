//! Quotes and unquotes strings as Go's `%q` verb does, to match the input and output of etcd's
//! tools.

use std::fmt::Write;

use icu_properties::CodePointMapData;
use icu_properties::props::{GeneralCategory, GeneralCategoryGroup};

/// Returns `text` as a double-quoted Go string literal. The encoding is lossless, even for invalid
/// UTF-8.
pub(crate) fn quote(text: impl AsRef<[u8]>) -> String {
    let mut quoted = String::from("\"");
    for chunk in text.as_ref().utf8_chunks() {
        chunk.valid().chars().for_each(|c| push_escaped(&mut quoted, c));
        for byte in chunk.invalid() {
            write!(quoted, "\\x{byte:02x}").expect("writing to a String cannot fail");
        }
    }
    quoted.push('"');
    quoted
}

fn push_escaped(quoted: &mut String, c: char) {
    let escape = match c {
        '"' => "\\\"",
        '\\' => "\\\\",
        '\x07' => "\\a",
        '\x08' => "\\b",
        '\x0c' => "\\f",
        '\n' => "\\n",
        '\r' => "\\r",
        '\t' => "\\t",
        '\x0b' => "\\v",
        c if is_printable(c) => return quoted.push(c),
        _ => "",
    };
    let code = u32::from(c);
    let written = match code {
        _ if !escape.is_empty() => write!(quoted, "{escape}"),
        0..0x80 => write!(quoted, "\\x{code:02x}"),
        0x80..0x10000 => write!(quoted, "\\u{code:04x}"),
        0x10000.. => write!(quoted, "\\U{code:08x}"),
    };
    written.expect("writing to a String cannot fail");
}

/// Returns true if `c` needs no escape, like Go's `strconv.IsPrint`.
fn is_printable(c: char) -> bool {
    let category = CodePointMapData::<GeneralCategory>::new().get(c);
    c == ' ' || !GeneralCategoryGroup::Other.union(GeneralCategoryGroup::Separator).contains(category)
}

/// Parses a Go string literal at the start of `text`. Returns its value and the remaining input.
pub(crate) fn unquote(text: &[u8]) -> Option<(Vec<u8>, &[u8])> {
    let (&delimiter, mut rest) = text.split_first()?;
    let mut decoded = Vec::new();
    match delimiter {
        b'`' => {
            let end = rest.iter().position(|byte| *byte == b'`')?;
            return Some((rest[..end].to_vec(), &rest[end + 1..]));
        }
        b'"' => {}
        _ => return None,
    }
    loop {
        let (&byte, after) = rest.split_first()?;
        rest = after;
        match byte {
            b'"' => return Some((decoded, rest)),
            b'\n' => return None,
            b'\\' => rest = unescape(rest, &mut decoded)?,
            byte => decoded.push(byte),
        }
    }
}

/// Decodes the escape sequence that follows a backslash, and returns the remaining input.
fn unescape<'a>(text: &'a [u8], decoded: &mut Vec<u8>) -> Option<&'a [u8]> {
    let (&kind, rest) = text.split_first()?;
    let digits = |count: usize, radix: u32, from: &'a [u8]| {
        let (digits, rest) = from.split_at_checked(count)?;
        let digits = str::from_utf8(digits).ok().filter(|digits| digits.chars().all(|digit| digit.is_digit(radix)))?;
        Some((u32::from_str_radix(digits, radix).ok()?, rest))
    };
    let byte = match kind {
        b'a' => 7,
        b'b' => 8,
        b'f' => 12,
        b'n' => b'\n',
        b'r' => b'\r',
        b't' => b'\t',
        b'v' => 11,
        b'\\' | b'"' => kind,
        b'x' | b'0'..=b'7' => {
            let (code, rest) = if kind == b'x' { digits(2, 16, rest)? } else { digits(3, 8, text)? };
            decoded.push(u8::try_from(code).ok()?);
            return Some(rest);
        }
        b'u' | b'U' => {
            let (code, rest) = digits(if kind == b'u' { 4 } else { 8 }, 16, rest)?;
            decoded.extend_from_slice(char::from_u32(code)?.encode_utf8(&mut [0; 4]).as_bytes());
            return Some(rest);
        }
        _ => return None,
    };
    decoded.push(byte);
    Some(rest)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn quoting_matches_go_and_round_trips() {
        for (text, quoted) in [
            (&b"a b'\"\\"[..], r#""a b'\"\\""#),
            (b"\x00\x07\n\x7f", r#""\x00\a\n\x7f""#),
            ("é\u{301}€\u{a0}😀\u{200b}".as_bytes(), "\"é\u{301}€\\u00a0😀\\u200b\""),
            (b"\xff\xe2\x82", r#""\xff\xe2\x82""#),
        ] {
            assert_eq!(quote(text), quoted);
            assert_eq!(unquote(quoted.as_bytes()), Some((text.to_vec(), &b""[..])));
        }
    }

    #[test]
    fn unquote_returns_remaining_input() {
        assert_eq!(unquote(br#""a\101\x42") > "1""#), Some((b"aAB".to_vec(), &b") > \"1\""[..])));
        assert_eq!(unquote(br"`a\n`x"), Some((br"a\n".to_vec(), &b"x"[..])));
        for invalid in [&b"a"[..], b"\"a", br#""\q""#, br#""\x4""#, b"\"a\nb\"", b""] {
            assert_eq!(unquote(invalid), None, "{}", invalid.escape_ascii());
        }
    }
}
