//! Splits a protobuf message into fields without a schema. Functions return `None` for malformed input.

use prost::encoding::{WireType, decode_key, decode_varint};

/// The encoded value of a field.
#[derive(Clone, Copy)]
pub(crate) enum Wire<'a> {
    /// The field is not encoded, and reads as the zero value of any type.
    Absent,
    Integer(i64),
    Bytes(&'a [u8]),
}

impl<'a> Wire<'a> {
    pub(crate) fn integer(self) -> Option<i64> {
        match self {
            Self::Absent => Some(0),
            Self::Integer(integer) => Some(integer),
            Self::Bytes(_) => None,
        }
    }

    pub(crate) fn bytes(self) -> Option<&'a [u8]> {
        match self {
            Self::Absent => Some(&[]),
            Self::Integer(_) => None,
            Self::Bytes(bytes) => Some(bytes),
        }
    }

    pub(crate) fn text(self) -> Option<String> {
        Some(String::from_utf8_lossy(self.bytes()?).into_owned())
    }

    pub(crate) fn is_zero(self) -> bool {
        matches!(self, Self::Absent | Self::Integer(0) | Self::Bytes([]))
    }

    /// Returns the last field with this number in a message.
    pub(crate) fn field(self, wanted: u32) -> Option<Self> {
        let mut rest = self.bytes()?;
        let mut found = Self::Absent;
        while !rest.is_empty() {
            let (number, value) = take_field(&mut rest)?;
            if number == wanted {
                found = value;
            }
        }
        Some(found)
    }
}

/// Removes the first field from `rest`, and returns its number and value.
pub(crate) fn take_field<'a>(rest: &mut &'a [u8]) -> Option<(u32, Wire<'a>)> {
    let (number, wire_type) = decode_key(rest).ok()?;
    let length = match wire_type {
        WireType::Varint => return Some((number, Wire::Integer(decode_varint(rest).ok()?.cast_signed()))),
        WireType::LengthDelimited => usize::try_from(decode_varint(rest).ok()?).ok()?,
        WireType::SixtyFourBit => 8,
        WireType::ThirtyTwoBit => 4,
        WireType::StartGroup | WireType::EndGroup => return None,
    };
    Some((number, Wire::Bytes(rest.split_off(..length)?)))
}
