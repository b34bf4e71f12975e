//! Splits a byte stream into JSON values. The gateway needs this because streamed requests have no
//! delimiter and arrive in arbitrary chunks.

use bytes::{Bytes, BytesMut};

/// An incremental splitter that scans each byte once.
#[derive(Debug, Default)]
pub(crate) struct JsonSplitter {
    bytes: BytesMut,
    /// Length of the prefix of `bytes` that has been scanned.
    scanned: usize,
    /// Number of open braces and brackets.
    depth: usize,
    in_string: bool,
    is_escaped: bool,
}

impl JsonSplitter {
    /// Appends received bytes.
    pub(crate) fn push(&mut self, bytes: &[u8]) {
        self.bytes.extend_from_slice(bytes);
    }

    /// Returns the number of buffered bytes.
    pub(crate) fn len(&self) -> usize {
        self.bytes.len()
    }

    /// Takes the remaining bytes at the end of the input, unless they are only whitespace.
    pub(crate) fn take_remainder(&mut self) -> Option<Bytes> {
        (!self.bytes.trim_ascii().is_empty()).then(|| self.take(self.bytes.len()))
    }

    /// Returns the next complete object or array. Any other input is not a valid request, and is
    /// returned with everything after it.
    pub(crate) fn next(&mut self) -> Option<Bytes> {
        loop {
            if self.in_string && !self.is_escaped {
                // Fast path for long strings.
                let rest = &self.bytes[self.scanned..];
                self.scanned += rest.iter().position(|byte| matches!(byte, b'"' | b'\\')).unwrap_or(rest.len());
            }
            let Some(&byte) = self.bytes.get(self.scanned) else {
                if self.depth == 0 {
                    // Discard whitespace between values.
                    self.bytes.clear();
                    self.scanned = 0;
                }
                return None;
            };
            self.scanned += 1;
            if self.in_string {
                self.in_string = self.is_escaped || byte != b'"';
                self.is_escaped = !self.is_escaped && byte == b'\\';
                continue;
            }
            match byte {
                b'{' | b'[' => self.depth += 1,
                b'}' | b']' if self.depth > 1 => self.depth -= 1,
                b'}' | b']' => return Some(self.take(self.scanned)),
                b'"' if self.depth > 0 => self.in_string = true,
                _ if self.depth > 0 => {}
                b' ' | b'\t' | b'\r' | b'\n' => {}
                _ => return Some(self.take(self.bytes.len())),
            }
        }
    }

    fn take(&mut self, len: usize) -> Bytes {
        let document = self.bytes.split_to(len).freeze();
        *self = Self { bytes: std::mem::take(&mut self.bytes), ..Self::default() };
        document
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn splitting_is_independent_of_chunking() {
        let text = r#" {"a":"}\"{","b":[{}]}{"c":1}
            {} ["x"] x {"#;
        let expected = [r#" {"a":"}\"{","b":[{}]}"#, r#"{"c":1}"#, "{}", r#"["x"]"#];
        for size in [1, 3, text.len()] {
            let (mut splitter, mut values) = (JsonSplitter::default(), Vec::new());
            for part in text.as_bytes().chunks(size) {
                splitter.push(part);
                while let Some(document) = splitter.next() {
                    values.push(String::from_utf8(document.to_vec()).unwrap());
                }
            }
            let trimmed: Vec<_> = values.iter().map(|values| values.trim_start()).collect();
            assert_eq!(trimmed[..4], expected.map(str::trim_start), "in pieces of {size}");
            assert!(trimmed[4].starts_with('x'));
        }
    }
}
