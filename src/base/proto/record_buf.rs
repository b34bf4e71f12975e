//! The heap allocation of a record.

use triomphe::ThinArc;

use super::Record;

/// The bytes of one record.
#[derive(Clone)]
pub(super) struct RecordBuf(ThinArc<(), u8>);

impl RecordBuf {
    /// Allocates `len` zeroed bytes on the heap and lets `write` fill them.
    pub(super) fn heap(len: usize, write: impl FnOnce(&mut [u8])) -> Self {
        // Write directly into the final allocation, to avoid copying from a `Vec`. Unoptimised, the
        // iterator would cost several calls per byte, which dominates tests with large values.
        let mut bytes = match cfg!(debug_assertions) {
            false => ThinArc::from_header_and_iter((), std::iter::repeat_n(0, len)),
            true => ThinArc::from_header_and_slice((), &vec![0; len]),
        };
        bytes.with_arc_mut(|bytes| {
            write(triomphe::Arc::get_mut(bytes).expect("a new allocation is not shared").slice_mut());
        });
        Self(bytes)
    }

    pub(super) fn copy_from_slice(bytes: &[u8]) -> Self {
        Self(ThinArc::from_header_and_slice((), bytes))
    }
}

impl Record {
    /// Returns the encoded bytes.
    #[inline]
    pub fn as_bytes(&self) -> &[u8] {
        &self.0.0.slice
    }

    /// Returns the encoded size.
    #[inline]
    pub fn size(&self) -> usize {
        self.as_bytes().len()
    }
}
