//! As much of HPACK (RFC 7541) as it takes to leave one header out: what a client's compressed headers refer to, and the
//! same headers without references. Values stay as they are encoded; only sizes, and the authority itself, are decoded.

use std::collections::VecDeque;
use std::sync::Arc;

use crate::base::mutants::{Mutant, planted};

/// The dynamic table's size unless the server asks for another, which ours does not.
const TABLE_BYTES_MAX: usize = 4096;
/// What an entry takes beside its name and value.
const ENTRY_OVERHEAD_BYTES: usize = 32;
/// Of headers that are written anew, no more follow after so many bytes, as HTTP/2 counts them. It takes fewer, and refuses the
/// request. A client needs one byte for a header of [`TABLE_BYTES_MAX`].
const LIST_BYTES_MAX: usize = 128 << 10;
/// The place of `:authority` in the static table.
const AUTHORITY_INDEX: usize = 1;

/// The names of the static table, from place 1 on.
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

/// How many symbols of HPACK's Huffman code have so many bits. The code is canonical: sorted by length, then by symbol.
const HUFFMAN_COUNTS: [u32; 31] =
    [0, 0, 0, 0, 0, 10, 26, 32, 6, 0, 5, 3, 2, 6, 2, 3, 0, 0, 0, 3, 8, 13, 26, 29, 12, 4, 15, 19, 29, 0, 4];
/// The symbols of up to 15 bits, in order; all others are control characters, backslashes and what is not ASCII.
const HUFFMAN_SYMBOLS: &[u8; 95] =
    b"012aceiost %-./3456789=A_bdfghlmnpru:BCDEFGHIJKLMNOPQRSTUVWYjkqvwxyz&*,;XZ!\"()?'+|#>\0$@[]~^}<`{";
/// Stands for any of those others.
const PLACEHOLDER: u8 = 0xff;
/// The last symbol, which no string may hold.
const EOS: u32 = 256;

/// What no HTTP/2 server could read.
#[derive(Debug, PartialEq, Eq)]
pub struct DecodeError;

/// The headers of one connection.
#[derive(Default)]
pub struct HeaderRewriter {
    /// The client's dynamic table, the newest first.
    table: VecDeque<Entry>,
    table_bytes: usize,
    /// Less than [`TABLE_BYTES_MAX`] when the client wants less; by how much.
    table_reduction_bytes: usize,
    is_rewriting: bool,
}

/// A client that says a deadline with each call has a table of nearly a hundred.
struct Entry {
    name: EntryName,
    /// As it is encoded.
    value: Box<[u8]>,
    /// Of the name, decoded.
    name_len: u32,
    value_len: u32,
    is_authority: bool,
}

/// Headers may share a name: a client needs two bytes for another one with the same.
#[derive(Clone)]
enum EntryName {
    /// At this place of the static table.
    Static(usize),
    /// As it is encoded.
    Text(Arc<[u8]>),
}

impl Entry {
    fn bytes(&self) -> usize {
        self.name_len as usize + self.value_len as usize + ENTRY_OVERHEAD_BYTES
    }
}

/// Headers without references to the dynamic table.
#[derive(Default)]
struct RewrittenBlock {
    block: Vec<u8>,
    /// Of the headers that were spelt out.
    list_bytes: usize,
}

impl RewrittenBlock {
    /// Adds a header as a literal that is not to be remembered, unless it is what must not be seen.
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

/// One step of a header block.
enum Field<'a> {
    /// A header that is in a table.
    Indexed(usize),
    /// A header with its value, which may enter the dynamic table.
    Literal { name: Name<'a>, value: &'a [u8], adds_to_table: bool },
    /// The client's table has another size from now on.
    SizeUpdate(usize),
}

enum Name<'a> {
    Indexed(usize),
    Text(&'a [u8]),
}

impl HeaderRewriter {
    /// Whether headers have been changed, so that HTTP/2 knows another table than the client.
    pub fn is_rewriting(&self) -> bool {
        self.is_rewriting
    }

    /// Reads the headers of a request; gives them anew when they may not pass as they are.
    pub fn process(&mut self, block: &[u8]) -> Result<Option<Vec<u8>>, DecodeError> {
        self.is_rewriting = self.is_rewriting || (has_invalid_authority(block)? && !planted(Mutant::AuthorityRefused));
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

    /// A header without a reference to the dynamic table.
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

    /// Enters a header into the dynamic table, or empties the table if it is too large for it.
    fn insert(&mut self, entry: Entry) {
        self.evict(entry.bytes());
        if entry.bytes() <= TABLE_BYTES_MAX - self.table_reduction_bytes {
            self.table_bytes += entry.bytes();
            self.table.push_front(entry);
        }
    }

    /// Lets the oldest entries go until there is room.
    fn evict(&mut self, needed_bytes: usize) {
        while self.table_bytes + needed_bytes > TABLE_BYTES_MAX - self.table_reduction_bytes {
            let Some(oldest) = self.table.pop_back() else { return };
            self.table_bytes -= oldest.bytes();
        }
    }
}

/// Whether a block brings an authority that HTTP/2 would not take. One that refers to an earlier request's was looked at
/// then; and no encoder looks for the name in the dynamic table, as it is the first of the static one.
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

/// The next step of a block; `None` at its end.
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

/// A number whose first byte has so many bits for it.
fn decode_int(rest: &mut &[u8], bits: u32) -> Result<usize, DecodeError> {
    let mask = (1 << bits) - 1;
    let mut number = usize::from(*rest.split_off_first().ok_or(DecodeError)?) & mask;
    if number < mask {
        return Ok(number);
    }
    // More than three bytes are a number that nothing here can be.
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

/// A string as it is encoded, with its length.
fn take_string<'a>(rest: &mut &'a [u8]) -> Result<&'a [u8], DecodeError> {
    let start = *rest;
    let len = decode_int(rest, 7)?;
    rest.split_off(..len).ok_or(DecodeError)?;
    Ok(&start[..start.len() - rest.len()])
}

/// What an encoded string says, with [`OTHER`] for characters that no name and no authority has.
fn decode_string(string: &[u8]) -> Result<std::borrow::Cow<'_, [u8]>, DecodeError> {
    let is_huffman = string.first().is_some_and(|first| first & 0x80 != 0);
    let mut text = string;
    decode_int(&mut text, 7)?;
    if is_huffman { Ok(decode_huffman(text)?.into()) } else { Ok(text.into()) }
}

fn decode_huffman(bytes: &[u8]) -> Result<Vec<u8>, DecodeError> {
    let mut text = Vec::with_capacity(bytes.len() * 8 / 5);
    // The bits of a symbol so far, the first code of that length, and the symbols that are shorter.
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
    // The last byte is filled with ones.
    if len < 8 && code == (1 << len) - 1 { Ok(text) } else { Err(DecodeError) }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// A string as the RFC's examples have it.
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
        assert_eq!(decode_huffman(&from_hex("padding must be all ones")), Err(DecodeError), "padding is ones");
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

    /// The requests of RFC 7541, C.4: with Huffman codes, and references to the requests before.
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
        // `:authority` is empty now: all is spelt out, and the old authority left out where it is referred to.
        assert_eq!(headers.process(&from_hex("82868481")), Ok(Some(from_hex("828684"))));
        let rewritten = headers.process(&from_hex("828785c0be")).unwrap().unwrap();
        assert_eq!(rewritten, from_hex("828785008825a849e95ba97d7f8925a849e95bb8e8b4bf"));
        assert_eq!(headers.process(&from_hex("c1")), Err(DecodeError), "the index is out of range");
        assert_eq!(headers.process(&from_hex("20")), Ok(Some(Vec::new())));
        assert_eq!(headers.table_bytes, 0, "the client set the table size to 0");
    }

    /// It took three hundred megabytes.
    #[test]
    fn expansion_of_repeated_references_is_bounded() {
        // An empty authority, and a header that is remembered: `x`, with a long value.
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
