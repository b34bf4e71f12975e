//! Limits the memory of a decoded tree, in which two bytes of input can take hundreds.

use serde_json::Value;

const TREE_BYTES_MAX: usize = 48 << 20;
/// The size of a B-tree node.
const OBJECT_BYTES: usize = 640;
/// An estimate for a field or a list item, without its text.
const VALUE_BYTES: usize = 96;

/// The bytes that a tree may still take. Methods return `None` if these do not suffice.
pub(crate) struct Budget(usize);

impl Budget {
    pub(crate) fn new() -> Self {
        Self(TREE_BYTES_MAX)
    }

    pub(crate) fn charge(&mut self, objects: usize, values: usize) -> Option<()> {
        self.0 = self.0.checked_sub(objects * OBJECT_BYTES + values * VALUE_BYTES)?;
        Some(())
    }

    /// Charges an upper bound before parsing. serde_json limits the depth.
    pub(crate) fn parse_json(&mut self, text: &[u8]) -> Option<Value> {
        let count = |marks: &[u8]| text.iter().filter(|byte| marks.contains(byte)).count();
        self.charge(count(b"{"), count(b"[,"))?;
        serde_json::from_slice(text).ok()
    }
}
