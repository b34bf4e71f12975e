//! As much of HPACK (RFC 7541) as it takes to leave one header out: what a client's compressed headers refer to, and the
//! same headers without references. Values stay as they are encoded; only sizes, and the authority itself, are decoded.

use std::collections::VecDeque;
use std::sync::Arc;

use crate::base::mutants::{Mutant, planted};

/// The dynamic table's size unless the server asks for another, which ours does not.
const TABLE_BYTES_MAX: usize = 4096;
/// What an entry takes beside its name and value.
const ENTRY_BYTES: usize = 32;
/// Of headers that are written anew, no more follow after so many bytes, as HTTP/2 counts them. It takes fewer, and refuses the
/// request. A client needs one byte for a header of [`TABLE_BYTES_MAX`].
const LIST_BYTES_MAX: usize = 128 << 10;
/// The place of `:authority` in the static table.
const AUTHORITY: usize = 1;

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
const OTHER: u8 = 0xff;
/// The last symbol, which no string may hold.
const END: u32 = 256;

/// What no HTTP/2 server could read.
#[derive(Debug, PartialEq, Eq)]
pub struct Malformed;

/// The headers of one connection.
#[derive(Default)]
pub struct Headers {
    /// The client's dynamic table, the newest first.
    table: VecDeque<Entry>,
    table_bytes: usize,
    /// Less than [`TABLE_BYTES_MAX`] when the client wants less; by how much.
    table_bytes_waived: usize,
    are_written_anew: bool,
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
        self.name_len as usize + self.value_len as usize + ENTRY_BYTES
    }
}

/// Headers without references to the dynamic table.
#[derive(Default)]
struct Anew {
    block: Vec<u8>,
    /// Of the headers that were spelt out.
    list_bytes: usize,
}

impl Anew {
    /// Adds a header as a literal that is not to be remembered, unless it is what must not be seen.
    fn put(&mut self, entry: &Entry) {
        if entry.is_authority || self.list_bytes > LIST_BYTES_MAX {
            return;
        }
        self.list_bytes += entry.bytes();
        match &entry.name {
            EntryName::Static(place) => put_int(&mut self.block, *place, 4),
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
    Known(usize),
    /// A header with its value, which may enter the dynamic table.
    Literal { name: Name<'a>, value: &'a [u8], is_kept: bool },
    /// The client's table has another size from now on.
    Resized(usize),
}

enum Name<'a> {
    Known(usize),
    Text(&'a [u8]),
}

impl Headers {
    /// Whether headers have been changed, so that HTTP/2 knows another table than the client.
    pub fn are_written_anew(&self) -> bool {
        self.are_written_anew
    }

    /// Reads the headers of a request; gives them anew when they may not pass as they are.
    pub fn take(&mut self, block: &[u8]) -> Result<Option<Vec<u8>>, Malformed> {
        self.are_written_anew = self.are_written_anew || (names_oddly(block)? && !planted(Mutant::AuthorityRefused));
        let mut anew = self.are_written_anew.then(Anew::default);
        let mut rest = block;
        while let Some(field) = field(&mut rest)? {
            match field {
                Field::Resized(bytes) => {
                    self.table_bytes_waived = TABLE_BYTES_MAX.checked_sub(bytes).ok_or(Malformed)?;
                    self.evict(0);
                }
                Field::Known(AUTHORITY) => {}
                Field::Known(place) => match &mut anew {
                    None => {}
                    Some(anew) if place <= STATIC_NAMES.len() => anew.block.push(0x80 | place as u8),
                    Some(anew) => anew.put(self.entry(place)?),
                },
                Field::Literal { name, value, is_kept } => {
                    if !is_kept && anew.is_none() {
                        continue;
                    }
                    let entry = self.spell_out(&name, value)?;
                    if let Some(anew) = &mut anew {
                        anew.put(&entry);
                    }
                    if is_kept {
                        self.keep(entry);
                    }
                }
            }
        }
        Ok(anew.map(|anew| anew.block))
    }

    fn entry(&self, place: usize) -> Result<&Entry, Malformed> {
        self.table.get(place - STATIC_NAMES.len() - 1).ok_or(Malformed)
    }

    /// A header without a reference to the dynamic table.
    fn spell_out(&self, name: &Name<'_>, value: &[u8]) -> Result<Entry, Malformed> {
        let (name, name_len, is_authority) = match *name {
            Name::Known(place) if place <= STATIC_NAMES.len() => {
                (EntryName::Static(place), STATIC_NAMES[place - 1].len(), place == AUTHORITY)
            }
            Name::Known(place) => {
                let entry = self.entry(place)?;
                (entry.name.clone(), entry.name_len as usize, entry.is_authority)
            }
            Name::Text(text) => {
                let name = plain(text)?;
                (EntryName::Text(text.into()), name.len(), *name == *b":authority")
            }
        };
        let [name_len, value_len] =
            [name_len, plain(value)?.len()].map(|len| u32::try_from(len).map_err(|_| Malformed));
        Ok(Entry { name, value: value.into(), name_len: name_len?, value_len: value_len?, is_authority })
    }

    /// Enters a header into the dynamic table, or empties the table if it is too large for it.
    fn keep(&mut self, entry: Entry) {
        self.evict(entry.bytes());
        if entry.bytes() <= TABLE_BYTES_MAX - self.table_bytes_waived {
            self.table_bytes += entry.bytes();
            self.table.push_front(entry);
        }
    }

    /// Lets the oldest entries go until there is room.
    fn evict(&mut self, room: usize) {
        while self.table_bytes + room > TABLE_BYTES_MAX - self.table_bytes_waived {
            let Some(oldest) = self.table.pop_back() else { return };
            self.table_bytes -= oldest.bytes();
        }
    }
}

/// Whether a block brings an authority that HTTP/2 would not take. One that refers to an earlier request's was looked at
/// then; and no encoder looks for the name in the dynamic table, as it is the first of the static one.
fn names_oddly(block: &[u8]) -> Result<bool, Malformed> {
    let mut rest = block;
    while let Some(field) = field(&mut rest)? {
        let authority = match field {
            Field::Known(AUTHORITY) => return Ok(true),
            Field::Literal { name: Name::Known(AUTHORITY), value, .. } => value,
            Field::Literal { name: Name::Text(name), value, .. } if *plain(name)? == *b":authority" => value,
            Field::Known(_) | Field::Literal { .. } | Field::Resized(_) => continue,
        };
        return Ok(http::uri::Authority::try_from(&*plain(authority)?).is_err());
    }
    Ok(false)
}

/// The next step of a block; `None` at its end.
fn field<'a>(rest: &mut &'a [u8]) -> Result<Option<Field<'a>>, Malformed> {
    let Some(&first) = rest.first() else { return Ok(None) };
    if first & 0x80 != 0 {
        let place = int(rest, 7)?;
        return if place == 0 { Err(Malformed) } else { Ok(Some(Field::Known(place))) };
    }
    if first & 0xe0 == 0x20 {
        return Ok(Some(Field::Resized(int(rest, 5)?)));
    }
    let is_kept = first & 0x40 != 0;
    let name = match int(rest, if is_kept { 6 } else { 4 })? {
        0 => Name::Text(string(rest)?),
        place => Name::Known(place),
    };
    Ok(Some(Field::Literal { name, value: string(rest)?, is_kept }))
}

/// A number whose first byte has so many bits for it.
fn int(rest: &mut &[u8], bits: u32) -> Result<usize, Malformed> {
    let mask = (1 << bits) - 1;
    let mut number = usize::from(*rest.split_off_first().ok_or(Malformed)?) & mask;
    if number < mask {
        return Ok(number);
    }
    // More than three bytes are a number that nothing here can be.
    for place in 0..3 {
        let byte = usize::from(*rest.split_off_first().ok_or(Malformed)?);
        number += (byte & 0x7f) << (7 * place);
        if byte & 0x80 == 0 {
            return Ok(number);
        }
    }
    Err(Malformed)
}

fn put_int(out: &mut Vec<u8>, number: usize, bits: u32) {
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
fn string<'a>(rest: &mut &'a [u8]) -> Result<&'a [u8], Malformed> {
    let whole = *rest;
    let len = int(rest, 7)?;
    rest.split_off(..len).ok_or(Malformed)?;
    Ok(&whole[..whole.len() - rest.len()])
}

/// What an encoded string says, with [`OTHER`] for characters that no name and no authority has.
fn plain(string: &[u8]) -> Result<std::borrow::Cow<'_, [u8]>, Malformed> {
    let is_huffman = string.first().is_some_and(|first| first & 0x80 != 0);
    let mut text = string;
    int(&mut text, 7)?;
    if is_huffman { Ok(huffman(text)?.into()) } else { Ok(text.into()) }
}

fn huffman(bytes: &[u8]) -> Result<Vec<u8>, Malformed> {
    let mut text = Vec::with_capacity(bytes.len() * 8 / 5);
    // The bits of a symbol so far, the first code of that length, and the symbols that are shorter.
    let (mut code, mut first, mut shorter, mut len) = (0, 0, 0, 0);
    for bit in bytes.iter().flat_map(|byte| (0..8).rev().map(move |place| u32::from(byte >> place & 1))) {
        (code, first, len) = (code << 1 | bit, first << 1, len + 1);
        let count = HUFFMAN_COUNTS[len];
        if code - first < count {
            let symbol = shorter + code - first;
            if symbol == END {
                return Err(Malformed);
            }
            text.push(HUFFMAN_SYMBOLS.get(symbol as usize).copied().unwrap_or(OTHER));
            (code, first, shorter, len) = (0, 0, 0, 0);
        } else {
            first += count;
            shorter += count;
        }
    }
    // The last byte is filled with ones.
    if len < 8 && code == (1 << len) - 1 { Ok(text) } else { Err(Malformed) }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// A string as the RFC's examples have it.
    fn encoded(hex: &str) -> Vec<u8> {
        let digits: Vec<u8> = hex.bytes().map(|digit| (digit as char).to_digit(16).unwrap() as u8).collect();
        digits.chunks(2).map(|pair| pair[0] << 4 | pair[1]).collect()
    }

    #[test]
    fn huffman_codes_are_those_of_the_standard() {
        for (hex, text) in [
            ("f1e3c2e5f23a6ba0ab90f4ff", "www.example.com"),
            ("a8eb10649cbf", "no-cache"),
            ("25a849e95ba97d7f", "custom-key"),
            ("25a849e95bb8e8b4bf", "custom-value"),
            ("d07abe941054d444a8200595040b8166e082a62d1bff", "Mon, 21 Oct 2013 20:13:21 GMT"),
            ("9d29ad171863c78f0b97c8e9ae82ae43d3", "https://www.example.com"),
        ] {
            assert_eq!(huffman(&encoded(hex)).unwrap(), text.as_bytes());
        }
        assert_eq!(huffman(&[0xff; 4]), Err(Malformed), "the end is no character");
        assert_eq!(huffman(&encoded("f1e3c2e5f23a6ba0ab90f400")), Err(Malformed), "padding is ones");
        assert_eq!(HUFFMAN_COUNTS.iter().sum::<u32>(), END + 1);
    }

    #[test]
    fn numbers_are_read_as_they_are_written() {
        for (number, bits) in [(10, 5), (1337, 5), (42, 7), (31, 5), (127, 7), (15, 4), (16, 4), (2_000_000, 4)] {
            let mut out = Vec::new();
            put_int(&mut out, number, bits);
            let mut rest = &out[..];
            assert_eq!((int(&mut rest, bits), rest.len()), (Ok(number), 0), "{number} in {bits} bits");
        }
        assert_eq!(int(&mut &[0xff; 9][..], 7), Err(Malformed));
    }

    /// The requests of RFC 7541, C.4: with Huffman codes, and references to the requests before.
    #[test]
    fn a_table_is_kept_as_the_client_keeps_it() {
        let mut headers = Headers::default();
        let requests = [
            "828684418cf1e3c2e5f23a6ba0ab90f4ff",
            "828684be5886a8eb10649cbf",
            "828785bf408825a849e95ba97d7f8925a849e95bb8e8b4bf",
        ];
        for (request, table_bytes) in requests.iter().zip([57, 110, 164]) {
            assert_eq!(headers.take(&encoded(request)), Ok(None));
            assert_eq!(headers.table_bytes, table_bytes);
        }
        // `:authority` is empty now: all is spelt out, and the old authority left out where it is referred to.
        assert_eq!(headers.take(&encoded("82868481")), Ok(Some(encoded("828684"))));
        let anew = headers.take(&encoded("828785c0be")).unwrap().unwrap();
        assert_eq!(anew, encoded("828785008825a849e95ba97d7f8925a849e95bb8e8b4bf"));
        assert_eq!(headers.take(&encoded("c1")), Err(Malformed), "nothing is at that place");
        assert_eq!(headers.take(&encoded("20")), Ok(Some(Vec::new())));
        assert_eq!(headers.table_bytes, 0, "the client wants no table");
    }

    /// It took three hundred megabytes.
    #[test]
    fn a_long_header_that_is_referred_to_without_end_is_not_spelt_out_without_end() {
        // An empty authority, and a header that is remembered: `x`, with a long value.
        let mut first = vec![0x81, 0x40, 1, b'x'];
        put_int(&mut first, 3000, 7);
        first.extend([b'y'; 3000]);
        let mut headers = Headers::default();
        assert!(headers.take(&first).unwrap().unwrap().len() > 3000);
        for times in [10, 100_000] {
            let anew = headers.take(&vec![0xbe; times]).unwrap().unwrap();
            assert!(anew.len() > (times * 3000).min(LIST_BYTES_MAX - 3000), "HTTP/2 has to see that it is too much");
            assert!(anew.len() < 2 * LIST_BYTES_MAX, "{} bytes", anew.len());
        }
    }

    #[test]
    fn headers_of_the_same_name_share_it() {
        let mut first = vec![0x40];
        put_int(&mut first, 3000, 7);
        first.extend([b'x'; 3000]);
        first.push(0);
        let mut headers = Headers::default();
        headers.take(&first).unwrap();
        let name = |headers: &Headers| match &headers.table[0].name {
            EntryName::Text(text) => text.as_ptr(),
            EntryName::Static(place) => panic!("it is no {}", STATIC_NAMES[place - 1]),
        };
        let before = name(&headers);
        headers.take(&[0x7e, 0]).unwrap();
        assert_eq!(name(&headers), before);
        assert_eq!((headers.table.len(), headers.table_bytes), (1, 3000 + ENTRY_BYTES));
    }
}
