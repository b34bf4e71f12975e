//! The subset of HPACK (RFC 7541) that the authority filter needs to drop one header.
//!
//! It mirrors the client's dynamic table and re-encodes header blocks without references to it.
//! Values keep their original encoding. They are decoded only to compute entry sizes and to check
//! the authority.

use std::collections::VecDeque;
use std::sync::Arc;

/// The default size of the dynamic table, which the server never changes.
const TABLE_BYTES_MAX: usize = 4096;
/// Per-entry overhead in the table size (RFC 7541, section 4.1).
const ENTRY_OVERHEAD_BYTES: usize = 32;
/// Rewriting drops further headers once the header list exceeds this size. `h2` has a lower limit
/// and rejects such a request. This bounds amplification: one input byte can reference a header of
/// [`TABLE_BYTES_MAX`].
const LIST_BYTES_MAX: usize = 128 << 10;
/// Index of `:authority` in the static table.
const AUTHORITY_INDEX: usize = 1;

/// Header names of the static table, starting at index 1.
const STATIC_NAMES: [&str; 61] = [
    ":authority",
    ":method",
    ":method",
    ":path",
    ":path",
    ":scheme",
    ":scheme",
    ":status",
    ":status",
    ":status",
    ":status",
    ":status",
    ":status",
    ":status",
    "accept-charset",
    "accept-encoding",
    "accept-language",
    "accept-ranges",
    "accept",
    "access-control-allow-origin",
    "age",
    "allow",
    "authorization",
    "cache-control",
    "content-disposition",
    "content-encoding",
    "content-language",
    "content-length",
    "content-location",
    "content-range",
    "content-type",
    "cookie",
    "date",
    "etag",
    "expect",
    "expires",
    "from",
    "host",
    "if-match",
    "if-modified-since",
    "if-none-match",
    "if-range",
    "if-unmodified-since",
    "last-modified",
    "link",
    "location",
    "max-forwards",
    "proxy-authenticate",
    "proxy-authorization",
    "range",
    "referer",
    "refresh",
    "retry-after",
    "server",
    "set-cookie",
    "strict-transport-security",
    "transfer-encoding",
    "user-agent",
    "vary",
    "via",
    "www-authenticate",
];

/// Number of Huffman codes of each bit length. The code is canonical: sorted by length, then by
/// symbol.
const HUFFMAN_COUNTS: [u32; 31] =
    [0, 0, 0, 0, 0, 10, 26, 32, 6, 0, 5, 3, 2, 6, 2, 3, 0, 0, 0, 3, 8, 13, 26, 29, 12, 4, 15, 19, 29, 0, 4];
/// The symbols with codes of up to 15 bits, in code order. The rest are control characters, the
/// backslash and non-ASCII bytes.
const HUFFMAN_SYMBOLS: &[u8; 95] =
    b"012aceiost %-./3456789=A_bdfghlmnpru:BCDEFGHIJKLMNOPQRSTUVWYjkqvwxyz&*,;XZ!\"()?'+|#>\0$@[]~^}<`{";
/// Replaces any symbol that is not in [`HUFFMAN_SYMBOLS`].
const PLACEHOLDER: u8 = 0xff;
/// The end-of-string symbol, which is invalid inside a string.
const EOS: u32 = 256;

/// The header block is not valid HPACK.
#[derive(Debug, PartialEq, Eq)]
pub(crate) struct DecodeError;

/// The HPACK state of one connection.
#[derive(Default)]
pub(crate) struct HeaderRewriter {
    /// The client's dynamic table, newest entry first.
    table: VecDeque<Entry>,
    table_bytes: usize,
    /// Bytes by which the client has shrunk its table below [`TABLE_BYTES_MAX`].
    table_reduction_bytes: usize,
    is_rewriting: bool,
}

/// A dynamic table entry. Kept small, because a client that sends a deadline with each call fills
/// the table with nearly a hundred entries.
struct Entry {
    name: EntryName,
    /// The value in its wire encoding.
    value: Box<[u8]>,
    /// Decoded length of the name.
    name_len: u32,
    value_len: u32,
    is_authority: bool,
}

/// A header name. Names are shared, because a client needs only two bytes to add another entry with
/// the same name.
#[derive(Clone)]
enum EntryName {
    /// An index into the static table.
    Static(usize),
    /// A literal name in its wire encoding.
    Text(Arc<[u8]>),
}

impl Entry {
    fn bytes(&self) -> usize {
        self.name_len as usize + self.value_len as usize + ENTRY_OVERHEAD_BYTES
    }
}

/// A header block without references to the dynamic table.
#[derive(Default)]
struct RewrittenBlock {
    block: Vec<u8>,
    /// Header list size of the literals written so far.
    list_bytes: usize,
}

impl RewrittenBlock {
    /// Appends a literal without indexing. Skips `:authority` and headers beyond
    /// [`LIST_BYTES_MAX`].
    fn push_literal(&mut self, entry: &Entry) {
        if entry.is_authority || self.list_bytes > LIST_BYTES_MAX {
            return;
        }
        self.list_bytes += entry.bytes();
        match &entry.name {
            EntryName::Static(index) => encode_int(&mut self.block, *index, 4),
            EntryName::Text(text) => {
                self.block.push(0);
                self.block.extend_from_slice(text);
            }
        }
        self.block.extend_from_slice(&entry.value);
    }
}

/// One field representation in a header block (RFC 7541, section 6).
enum Field<'a> {
    /// A reference to the static or dynamic table.
    Indexed(usize),
    /// A literal value, which may be added to the dynamic table.
    Literal { name: Name<'a>, value: &'a [u8], adds_to_table: bool },
    /// A dynamic table size update.
    SizeUpdate(usize),
}

enum Name<'a> {
    Indexed(usize),
    Text(&'a [u8]),
}

impl HeaderRewriter {
    /// Returns true once headers have been rewritten, so that `h2`'s table differs from the
    /// client's.
    pub(crate) fn is_rewriting(&self) -> bool {
        self.is_rewriting
    }

    /// Updates the table from a header block. Returns the rewritten block, or `None` if the
    /// original can pass unchanged.
    pub(crate) fn process(&mut self, block: &[u8]) -> Result<Option<Vec<u8>>, DecodeError> {
        self.is_rewriting = self.is_rewriting || has_invalid_authority(block)?;
        let mut rewritten = self.is_rewriting.then(RewrittenBlock::default);
        let mut rest = block;
        while let Some(field) = next_field(&mut rest)? {
            match field {
                Field::SizeUpdate(bytes) => {
                    self.table_reduction_bytes = TABLE_BYTES_MAX.checked_sub(bytes).ok_or(DecodeError)?;
                    self.evict(0);
                }
                Field::Indexed(AUTHORITY_INDEX) => {}
                Field::Indexed(index) => match &mut rewritten {
                    None => {}
                    Some(rewritten) if index <= STATIC_NAMES.len() => rewritten.block.push(0x80 | index as u8),
                    Some(rewritten) => rewritten.push_literal(self.entry(index)?),
                },
                Field::Literal { name, value, adds_to_table } => {
                    if !adds_to_table && rewritten.is_none() {
                        continue;
                    }
                    let entry = self.resolve(&name, value)?;
                    if let Some(rewritten) = &mut rewritten {
                        rewritten.push_literal(&entry);
                    }
                    if adds_to_table {
                        self.insert(entry);
                    }
                }
            }
        }
        Ok(rewritten.map(|rewritten| rewritten.block))
    }

    fn entry(&self, index: usize) -> Result<&Entry, DecodeError> {
        self.table.get(index - STATIC_NAMES.len() - 1).ok_or(DecodeError)
    }

    /// Builds a self-contained entry, resolving any reference to the dynamic table.
    fn resolve(&self, name: &Name<'_>, value: &[u8]) -> Result<Entry, DecodeError> {
        let (name, name_len, is_authority) = match *name {
            Name::Indexed(index) if index <= STATIC_NAMES.len() => {
                (EntryName::Static(index), STATIC_NAMES[index - 1].len(), index == AUTHORITY_INDEX)
            }
            Name::Indexed(index) => {
                let entry = self.entry(index)?;
                (entry.name.clone(), entry.name_len as usize, entry.is_authority)
            }
            Name::Text(text) => {
                let name = decode_string(text)?;
                (EntryName::Text(text.into()), name.len(), *name == *b":authority")
            }
        };
        let [name_len, value_len] =
            [name_len, decode_string(value)?.len()].map(|len| u32::try_from(len).map_err(|_| DecodeError));
        Ok(Entry { name, value: value.into(), name_len: name_len?, value_len: value_len?, is_authority })
    }

    /// Adds an entry to the dynamic table. An oversized entry empties the table (RFC 7541, section
    /// 4.4).
    fn insert(&mut self, entry: Entry) {
        self.evict(entry.bytes());
        if entry.bytes() <= TABLE_BYTES_MAX - self.table_reduction_bytes {
            self.table_bytes += entry.bytes();
            self.table.push_front(entry);
        }
    }

    /// Evicts the oldest entries until `needed_bytes` are free.
    fn evict(&mut self, needed_bytes: usize) {
        while self.table_bytes + needed_bytes > TABLE_BYTES_MAX - self.table_reduction_bytes {
            let Some(oldest) = self.table.pop_back() else { return };
            self.table_bytes -= oldest.bytes();
        }
    }
}

/// Returns true if the block has an authority that `h2` would reject.
///
/// References to the dynamic table need no check. A referenced authority was checked when it was
/// added, and encoders take the name from the static table, where it is the first entry.
fn has_invalid_authority(block: &[u8]) -> Result<bool, DecodeError> {
    let mut rest = block;
    while let Some(field) = next_field(&mut rest)? {
        let authority = match field {
            Field::Indexed(AUTHORITY_INDEX) => return Ok(true),
            Field::Literal { name: Name::Indexed(AUTHORITY_INDEX), value, .. } => value,
            Field::Literal { name: Name::Text(name), value, .. } if *decode_string(name)? == *b":authority" => value,
            Field::Indexed(_) | Field::Literal { .. } | Field::SizeUpdate(_) => continue,
        };
        return Ok(http::uri::Authority::try_from(&*decode_string(authority)?).is_err());
    }
    Ok(false)
}

/// Parses the next field. Returns `None` at the end of the block.
fn next_field<'a>(rest: &mut &'a [u8]) -> Result<Option<Field<'a>>, DecodeError> {
    let Some(&first) = rest.first() else { return Ok(None) };
    if first & 0x80 != 0 {
        let index = decode_int(rest, 7)?;
        return if index == 0 { Err(DecodeError) } else { Ok(Some(Field::Indexed(index))) };
    }
    if first & 0xe0 == 0x20 {
        return Ok(Some(Field::SizeUpdate(decode_int(rest, 5)?)));
    }
    let adds_to_table = first & 0x40 != 0;
    let name = match decode_int(rest, if adds_to_table { 6 } else { 4 })? {
        0 => Name::Text(take_string(rest)?),
        index => Name::Indexed(index),
    };
    Ok(Some(Field::Literal { name, value: take_string(rest)?, adds_to_table }))
}

/// Decodes an integer with a prefix of `bits` bits (RFC 7541, section 5.1).
fn decode_int(rest: &mut &[u8], bits: u32) -> Result<usize, DecodeError> {
    let mask = (1 << bits) - 1;
    let mut number = usize::from(*rest.split_off_first().ok_or(DecodeError)?) & mask;
    if number < mask {
        return Ok(number);
    }
    // No valid index or length needs more than three continuation bytes.
    for index in 0..3 {
        let byte = usize::from(*rest.split_off_first().ok_or(DecodeError)?);
        number += (byte & 0x7f) << (7 * index);
        if byte & 0x80 == 0 {
            return Ok(number);
        }
    }
    Err(DecodeError)
}

fn encode_int(out: &mut Vec<u8>, number: usize, bits: u32) {
    let mask = (1 << bits) - 1;
    if number < mask {
        return out.push(number as u8);
    }
    out.push(mask as u8);
    let mut rest = number - mask;
    while rest > 0x7f {
        out.push(rest as u8 | 0x80);
        rest >>= 7;
    }
    out.push(rest as u8);
}

/// Splits off an encoded string, including its length prefix.
fn take_string<'a>(rest: &mut &'a [u8]) -> Result<&'a [u8], DecodeError> {
    let start = *rest;
    let len = decode_int(rest, 7)?;
    rest.split_off(..len).ok_or(DecodeError)?;
    Ok(&start[..start.len() - rest.len()])
}

/// Decodes a string. Huffman symbols that cannot occur in a name or authority become
/// [`PLACEHOLDER`].
fn decode_string(string: &[u8]) -> Result<std::borrow::Cow<'_, [u8]>, DecodeError> {
    let is_huffman = string.first().is_some_and(|first| first & 0x80 != 0);
    let mut text = string;
    decode_int(&mut text, 7)?;
    if is_huffman { Ok(decode_huffman(text)?.into()) } else { Ok(text.into()) }
}

fn decode_huffman(bytes: &[u8]) -> Result<Vec<u8>, DecodeError> {
    let mut text = Vec::with_capacity(bytes.len() * 8 / 5);
    // The bits read so far, the first code of that length, and the number of shorter codes.
    let (mut code, mut first, mut shorter, mut len) = (0, 0, 0, 0);
    for bit in bytes.iter().flat_map(|byte| (0..8).rev().map(move |shift| u32::from(byte >> shift & 1))) {
        (code, first, len) = (code << 1 | bit, first << 1, len + 1);
        let count = HUFFMAN_COUNTS[len];
        if code - first < count {
            let symbol = shorter + code - first;
            if symbol == EOS {
                return Err(DecodeError);
            }
            text.push(HUFFMAN_SYMBOLS.get(symbol as usize).copied().unwrap_or(PLACEHOLDER));
            (code, first, shorter, len) = (0, 0, 0, 0);
        } else {
            first += count;
            shorter += count;
        }
    }
    // The last byte must be padded with ones.
    if len < 8 && code == (1 << len) - 1 { Ok(text) } else { Err(DecodeError) }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Decodes a hex string from the RFC's examples.
    fn from_hex(hex: &str) -> Vec<u8> {
        let digits: Vec<u8> = hex.bytes().map(|digit| (digit as char).to_digit(16).unwrap() as u8).collect();
        digits.chunks(2).map(|pair| pair[0] << 4 | pair[1]).collect()
    }

    #[test]
    fn huffman_decodes_rfc_examples() {
        for (hex, text) in [
            ("f1e3c2e5f23a6ba0ab90f4ff", "www.example.com"),
            ("a8eb10649cbf", "no-cache"),
            ("25a849e95ba97d7f", "custom-key"),
            ("25a849e95bb8e8b4bf", "custom-value"),
            ("d07abe941054d444a8200595040b8166e082a62d1bff", "Mon, 21 Oct 2013 20:13:21 GMT"),
            ("9d29ad171863c78f0b97c8e9ae82ae43d3", "https://www.example.com"),
        ] {
            assert_eq!(decode_huffman(&from_hex(hex)).unwrap(), text.as_bytes());
        }
        assert_eq!(decode_huffman(&[0xff; 4]), Err(DecodeError), "EOS is invalid in a string");
        assert_eq!(decode_huffman(&from_hex("f1e3c2e5f23a6ba0ab90f400")), Err(DecodeError), "padding must be all ones");
        assert_eq!(HUFFMAN_COUNTS.iter().sum::<u32>(), EOS + 1);
    }

    #[test]
    fn integers_round_trip() {
        for (number, bits) in [(10, 5), (1337, 5), (42, 7), (31, 5), (127, 7), (15, 4), (16, 4), (2_000_000, 4)] {
            let mut out = Vec::new();
            encode_int(&mut out, number, bits);
            let mut rest = &out[..];
            assert_eq!((decode_int(&mut rest, bits), rest.len()), (Ok(number), 0), "{number} in {bits} bits");
        }
        assert_eq!(decode_int(&mut &[0xff; 9][..], 7), Err(DecodeError));
    }

    /// Uses the requests of RFC 7541, appendix C.4, which have Huffman codes and table references.
    #[test]
    fn dynamic_table_mirrors_the_client() {
        let mut headers = HeaderRewriter::default();
        let requests = [
            "828684418cf1e3c2e5f23a6ba0ab90f4ff",
            "828684be5886a8eb10649cbf",
            "828785bf408825a849e95ba97d7f8925a849e95bb8e8b4bf",
        ];
        for (request, table_bytes) in requests.iter().zip([57, 110, 164]) {
            assert_eq!(headers.process(&from_hex(request)), Ok(None));
            assert_eq!(headers.table_bytes, table_bytes);
        }
        // An empty `:authority` starts rewriting. References are expanded, and the earlier
        // authority is dropped.
        assert_eq!(headers.process(&from_hex("82868481")), Ok(Some(from_hex("828684"))));
        let rewritten = headers.process(&from_hex("828785c0be")).unwrap().unwrap();
        assert_eq!(rewritten, from_hex("828785008825a849e95ba97d7f8925a849e95bb8e8b4bf"));
        assert_eq!(headers.process(&from_hex("c1")), Err(DecodeError), "the index is out of range");
        assert_eq!(headers.process(&from_hex("20")), Ok(Some(Vec::new())));
        assert_eq!(headers.table_bytes, 0, "the client set the table size to 0");
    }

    /// Without the limit, this block would expand to 300 MB.
    #[test]
    fn expansion_of_repeated_references_is_bounded() {
        // An empty authority, then a long header `x` that is added to the table.
        let mut first = vec![0x81, 0x40, 1, b'x'];
        encode_int(&mut first, 3000, 7);
        first.extend([b'y'; 3000]);
        let mut headers = HeaderRewriter::default();
        assert!(headers.process(&first).unwrap().unwrap().len() > 3000);
        for times in [10, 100_000] {
            let rewritten = headers.process(&vec![0xbe; times]).unwrap().unwrap();
            assert!(rewritten.len() > (times * 3000).min(LIST_BYTES_MAX - 3000), "h2 must still see an oversized list");
            assert!(rewritten.len() < 2 * LIST_BYTES_MAX, "{} bytes", rewritten.len());
        }
    }

    #[test]
    fn entries_share_a_repeated_name() {
        let mut first = vec![0x40];
        encode_int(&mut first, 3000, 7);
        first.extend([b'x'; 3000]);
        first.push(0);
        let mut headers = HeaderRewriter::default();
        headers.process(&first).unwrap();
        let name = |headers: &HeaderRewriter| match &headers.table[0].name {
            EntryName::Text(text) => text.as_ptr(),
            EntryName::Static(index) => panic!("unexpected static name {}", STATIC_NAMES[index - 1]),
        };
        let before = name(&headers);
        headers.process(&[0x7e, 0]).unwrap();
        assert_eq!(name(&headers), before);
        assert_eq!((headers.table.len(), headers.table_bytes), (1, 3000 + ENTRY_OVERHEAD_BYTES));
    }
}
