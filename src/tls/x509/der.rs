//! A strict DER reader (ITU-T X.690) for certificates, keys and CRLs. It does not recurse or
//! allocate. Every method returns `None` for malformed input.

use time::{Date, Month};

pub const BOOLEAN: u8 = 0x01;
pub const INTEGER: u8 = 0x02;
pub const BIT_STRING: u8 = 0x03;
pub const OCTET_STRING: u8 = 0x04;
pub const OID: u8 = 0x06;
pub const UTC_TIME: u8 = 0x17;
pub const GENERALIZED_TIME: u8 = 0x18;
pub const SEQUENCE: u8 = 0x30;
pub const SET: u8 = 0x31;
/// The complete encoding of NULL.
pub const NULL: &[u8] = &[0x05, 0];

/// The tag of the primitive context-specific field `[number]`.
pub const fn primitive(number: u8) -> u8 {
    0x80 | number
}

/// The tag of the constructed context-specific field `[number]`.
pub const fn constructed(number: u8) -> u8 {
    0xa0 | number
}

/// The unread part of a series of elements.
#[derive(Clone, Copy, Debug, Default)]
pub struct Reader<'a>(pub &'a [u8]);

impl<'a> Reader<'a> {
    /// Returns true if all input has been read.
    pub fn is_empty(self) -> bool {
        self.0.is_empty()
    }

    /// Returns true if the next element has this tag.
    pub fn is_at(self, tag: u8) -> bool {
        self.0.first() == Some(&tag)
    }

    /// Reads the tag and contents of the next element.
    pub fn any(&mut self) -> Option<(u8, &'a [u8])> {
        let (&[tag, first], mut rest) = self.0.split_first_chunk()?;
        let mut length = usize::from(first);
        if first >= 0x80 {
            let digits = rest.split_off(..length - 0x80).filter(|digits| (1..=4).contains(&digits.len()))?;
            length = digits.iter().fold(0, |length, &digit| length << 8 | usize::from(digit));
            if length < 0x80 || digits[0] == 0 {
                return None;
            }
        }
        let contents = rest.split_off(..length)?;
        self.0 = rest;
        // X.509 has no multi-byte tags.
        (tag & 0x1f != 0x1f).then_some((tag, contents))
    }

    /// Reads the next element including its header.
    pub fn encoded(&mut self) -> Option<&'a [u8]> {
        let start = self.0;
        self.any()?;
        Some(&start[..start.len() - self.0.len()])
    }

    /// Reads the contents of an element that must have this tag.
    pub fn read(&mut self, tag: u8) -> Option<Self> {
        self.any().filter(|(found, _)| *found == tag).map(|(_, contents)| Self(contents))
    }

    /// Reads an OPTIONAL element. The inner `None` means that it is absent.
    pub fn optional(&mut self, tag: u8) -> Option<Option<Self>> {
        if self.is_at(tag) { self.read(tag).map(Some) } else { Some(None) }
    }

    /// Reads the contents of a SEQUENCE.
    pub fn sequence(&mut self) -> Option<Self> {
        self.read(SEQUENCE)
    }

    /// Calls `item`, which must consume an element, until the input ends.
    pub fn each(mut self, mut item: impl FnMut(&mut Self) -> Option<()>) -> Option<()> {
        while !self.is_empty() {
            item(&mut self)?;
        }
        Some(())
    }

    /// Reads a BOOLEAN DEFAULT FALSE.
    pub fn flag(&mut self) -> Option<bool> {
        match self.optional(BOOLEAN)? {
            None | Some(Self([0])) => Some(false),
            Some(Self([0xff])) => Some(true),
            Some(_) => None,
        }
    }

    /// Reads a minimally encoded integer in two's complement.
    fn signed(&mut self, tag: u8) -> Option<&'a [u8]> {
        Some(self.read(tag)?.0).filter(|bytes| !matches!(bytes, [] | [0, 0..=0x7f, ..] | [0xff, 0x80..=0xff, ..]))
    }

    /// Reads a non-negative INTEGER of any size: big-endian, without leading zeros.
    pub fn unsigned(&mut self) -> Option<&'a [u8]> {
        match self.signed(INTEGER)? {
            [0x80..=0xff, ..] => None,
            [0, bytes @ ..] | bytes => Some(bytes),
        }
    }

    /// Reads an integer of at most 64 bits.
    pub fn integer(&mut self, tag: u8) -> Option<i64> {
        let (first, rest) = self.signed(tag)?.split_first().filter(|(_, rest)| rest.len() < 8)?;
        Some(rest.iter().fold(i64::from(first.cast_signed()), |value, &byte| value << 8 | i64::from(byte)))
    }

    /// Reads an OBJECT IDENTIFIER with arcs of any size.
    pub fn large_oid(&mut self) -> Option<&'a [u8]> {
        let oid = self.read(OID)?.0;
        (*oid.last()? < 0x80 && arcs(oid).all(|arc| arc[0] != 0x80)).then_some(oid)
    }

    /// Reads an OBJECT IDENTIFIER with arcs below 2^31, which Go requires except in policies.
    pub fn oid(&mut self) -> Option<&'a [u8]> {
        self.large_oid().filter(|oid| arcs(oid).all(|arc| arc.len() < 5 || (arc.len() == 5 && arc[0] < 0x88)))
    }

    /// Reads a BIT STRING: its bytes, and the number of unused bits in the last one.
    pub fn bits(&mut self) -> Option<(&'a [u8], u8)> {
        let (&unused, bytes) = self.read(BIT_STRING)?.0.split_first()?;
        let zeros = bytes.last().map_or(0, |last| last.trailing_zeros().min(7));
        (u32::from(unused) <= zeros).then_some((bytes, unused))
    }

    /// Reads a BIT STRING of whole bytes.
    pub fn aligned_bits(&mut self) -> Option<&'a [u8]> {
        self.bits().and_then(|(bytes, unused)| (unused == 0).then_some(bytes))
    }

    /// Reads an AlgorithmIdentifier: its OID, and its encoded parameters, which are empty if absent.
    pub fn algorithm(&mut self) -> Option<(&'a [u8], &'a [u8])> {
        let mut fields = self.sequence()?;
        Some((fields.oid()?, if fields.is_empty() { &[] } else { fields.encoded()? }))
    }

    /// Reads a time as Unix seconds. Go also accepts a zone offset, and a UTCTime without seconds.
    pub fn time(&mut self) -> Option<i64> {
        let (tag, text) = self.any()?;
        let (mut digits, zone) = text.split_at(text.iter().position(|byte| !byte.is_ascii_digit())?);
        let year = match (tag, digits.len()) {
            (UTC_TIME, 10 | 12) => 1950 + (i32::from(two_digits(&mut digits)?) + 50) % 100,
            (GENERALIZED_TIME, 14) => i32::from(two_digits(&mut digits)?) * 100 + i32::from(two_digits(&mut digits)?),
            _ => return None,
        };
        let mut next = || two_digits(&mut digits);
        let date = Date::from_calendar_date(year, Month::try_from(next()?).ok()?, next()?).ok()?;
        let local = date.with_hms(next()?, next()?, next().unwrap_or(0)).ok()?;
        Some(local.assume_utc().unix_timestamp() - offset_seconds(zone)?)
    }
}

fn arcs(oid: &[u8]) -> impl Iterator<Item = &[u8]> {
    oid.split_inclusive(|byte| *byte < 0x80)
}

fn two_digits(text: &mut &[u8]) -> Option<u8> {
    let digits = text.split_off(..2).filter(|digits| digits.iter().all(u8::is_ascii_digit))?;
    Some((digits[0] - b'0') * 10 + (digits[1] - b'0'))
}

fn offset_seconds(zone: &[u8]) -> Option<i64> {
    let (sign, mut digits) = match zone {
        b"Z" => return Some(0),
        [b'+', digits @ ..] => (1, digits),
        [b'-', digits @ ..] => (-1, digits),
        _ => return None,
    };
    let (hours, minutes) = (i64::from(two_digits(&mut digits)?), i64::from(two_digits(&mut digits)?));
    let seconds = hours * 3600 + minutes * 60;
    (digits.is_empty() && hours <= 24 && minutes < 60 && seconds != 0).then_some(sign * seconds)
}
