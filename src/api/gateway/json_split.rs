//! Where one JSON value ends and the next begins, in bytes that come as they like: a stream's requests follow each other
//! without anything between them that counts.

use bytes::{Bytes, BytesMut};

/// Bytes that are not taken yet. Each is looked at once.
#[derive(Debug, Default)]
pub struct JsonSplitter {
    bytes: BytesMut,
    /// How many of them were looked at.
    scanned: usize,
    /// Braces and brackets that are open.
    depth: usize,
    in_string: bool,
    is_escaped: bool,
}

impl JsonSplitter {
    /// Adds what came.
    pub fn push(&mut self, bytes: &[u8]) {
        self.bytes.extend_from_slice(bytes);
    }

    /// How much waits for the rest of its value.
    pub fn len(&self) -> usize {
        self.bytes.len()
    }

    /// What is left when nothing more comes, if it is anything.
    pub fn take_remainder(&mut self) -> Option<Bytes> {
        (!self.bytes.trim_ascii().is_empty()).then(|| self.take(self.bytes.len()))
    }

    /// The next whole object or list. Whatever else stands there, no request, is given together with all behind it.
    pub fn next(&mut self) -> Option<Bytes> {
        loop {
            if self.in_string && !self.is_escaped {
                // Values are long, and this is quick.
                let rest = &self.bytes[self.scanned..];
                self.scanned += rest.iter().position(|byte| matches!(byte, b'"' | b'\\')).unwrap_or(rest.len());
            }
            let Some(&byte) = self.bytes.get(self.scanned) else {
                if self.depth == 0 {
                    // White space, which is part of nothing.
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
