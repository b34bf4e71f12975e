//! Splits an input line of `txn` or `watch -i` into arguments at unquoted whitespace.

use crate::args::quote::unquote;
use crate::args::{ExitError, exit};

/// Splits `line` into words and unquotes them. A quote inside a word is an ordinary character.
pub(crate) fn split_words(line: &[u8]) -> Result<Vec<Vec<u8>>, ExitError> {
    let mut words = Vec::new();
    let mut rest = line;
    while let Some(&first) = rest.first() {
        let length = match first {
            b'"' => double_quoted_len(rest),
            b'\'' => rest[1..].iter().position(|byte| *byte == b'\'').map(|end| end + 2),
            first if first.is_ascii_whitespace() => None,
            _ => Some(rest.iter().position(u8::is_ascii_whitespace).unwrap_or(rest.len())),
        };
        let Some(length) = length else {
            // Skip whitespace or an unterminated quote.
            rest = &rest[1..];
            continue;
        };
        let (word, after) = rest.split_at(length);
        words.push(match first {
            b'"' => {
                let unquoted = unquote(word).ok_or_else(|| ExitError::new(exit::INPUT, "invalid syntax"))?;
                unquoted.0
            }
            b'\'' => word[1..length - 1].to_vec(),
            _ => word.to_vec(),
        });
        rest = after;
    }
    Ok(words)
}

/// Returns the length of the leading double-quoted string, including both quotes, or `None` if it
/// is unterminated.
fn double_quoted_len(text: &[u8]) -> Option<usize> {
    let mut offset = 1;
    loop {
        match text.get(offset)? {
            b'"' => return Some(offset + 1),
            b'\\' => offset += 2,
            _ => offset += 1,
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn quotes_preserve_whitespace() {
        let read = |line: &str| split_words(line.as_bytes()).unwrap();
        assert_eq!(
            read(r#"put 'a b' "c \x41\"" it's "" -- x"y"#),
            [&b"put"[..], b"a b", b"c A\"", b"it's", b"", b"--", b"x\"y"]
        );
        assert_eq!(read(r#" "open "#), [b"open"]);
        assert!(split_words(br#""\q""#).is_err());
    }
}
