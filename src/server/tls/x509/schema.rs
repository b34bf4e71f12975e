//! The ASN.1 structures of certificates, CRLs and keys. The `asn1` crate derives their DER parsers.
//!
//! The ready-made structures of other crates give different verdicts than Go. `x509-parser` accepts
//! BER. `x509-cert` rejects version 1 CRLs, UUIDs as policies, and dates before 1970, which Go
//! writes for an unset `NotBefore`.
//!
//! A `Tlv` field stays encoded, for a caller that compares its bytes or names it in an error. A
//! DEFAULT field is an `Option`, because Go also accepts an encoded default. A field that starts
//! with an underscore is only checked for its syntax.

#![allow(clippy::result_large_err, reason = "the derived parsers return the error type of the asn1 crate")]

use asn1::{
    Asn1Read, Asn1Readable, BigInt, BigUint, BitString, Depth, IA5String, Implicit, ObjectIdentifier, ParseError,
    ParseErrorKind, ParseResult, Parser, Sequence, SequenceOf, Set, SimpleAsn1Readable, Tag, Tlv, UtcTime,
    X509GeneralizedTime,
};
use time::{Date, Month};

/// Parses one value that fills `der`. Returns `None` if it is malformed.
pub(crate) fn decode<'a, T: Asn1Readable<'a>>(der: &'a [u8]) -> Option<T> {
    asn1::parse_single(der).ok()
}

/// Parses a SEQUENCE OF that fills `der`. Returns `None` if any item is malformed.
pub(crate) fn decode_list<'a, T: Asn1Readable<'a> + 'a>(der: &'a [u8]) -> Option<SequenceOf<'a, T>> {
    decode(der)
}

/// The first value of `der`, still encoded. Go ignores data after a private key or a CRL.
pub(crate) fn first_value(der: &[u8]) -> Option<&[u8]> {
    asn1::strip_tlv(der).ok().map(|(value, _)| value.full_data())
}

/// A number in big-endian, without leading zeros.
pub(crate) fn digits(number: BigUint<'_>) -> &[u8] {
    number.as_bytes().strip_prefix(&[0]).unwrap_or(number.as_bytes())
}

/// The bytes of a BIT STRING, unless the last one is incomplete.
pub(crate) fn whole_bytes<'a>(bits: &BitString<'a>) -> Option<&'a [u8]> {
    (bits.padding_bits() == 0).then_some(bits.as_bytes())
}

// Types for which Go's rules differ from DER's.

/// An OBJECT IDENTIFIER with arcs below 2^31, which Go requires except in policies.
pub(crate) struct Oid(pub ObjectIdentifier);

impl SimpleAsn1Readable<'_> for Oid {
    const TAG: Tag = ObjectIdentifier::TAG;

    fn parse_data(data: &[u8], depth: Depth) -> ParseResult<Self> {
        let oid = ObjectIdentifier::parse_data(data, depth)?;
        // The crate does not expose the arcs. Each has seven bits per byte.
        let mut arcs = data.split_inclusive(|byte| *byte < 0x80);
        match arcs.all(|arc| arc.len() < 5 || matches!(arc, [..0x88, _, _, _, _])) {
            true => Ok(Self(oid)),
            false => Err(ParseError::new(ParseErrorKind::IntegerOverflow)),
        }
    }
}

/// A value of any type. Go rejects tags of several bytes.
pub(crate) struct Any<'a>(pub Tlv<'a>);

impl<'a> Asn1Readable<'a> for Any<'a> {
    fn parse(parser: &mut Parser<'a>) -> ParseResult<Self> {
        let value: Tlv<'a> = parser.read_element()?;
        match Self::can_parse(value.tag()) {
            true => Ok(Self(value)),
            false => Err(ParseError::new(ParseErrorKind::InvalidTag)),
        }
    }

    fn can_parse(tag: Tag) -> bool {
        tag.as_u8().is_some()
    }
}

/// A SET OF in any order. Go wrote unsorted sets until 1.15, as for a subject with two organizations.
pub(crate) struct UnsortedSet<'a, T>(pub SequenceOf<'a, T>);

impl<'a, T: Asn1Readable<'a> + 'a> SimpleAsn1Readable<'a> for UnsortedSet<'a, T> {
    const TAG: Tag = Set::TAG;

    fn parse_data(data: &'a [u8], depth: Depth) -> ParseResult<Self> {
        SequenceOf::parse_data(data, depth).map(Self)
    }
}

// Certificates (RFC 5280, section 4.1).

/// A certificate or a CRL.
#[derive(Asn1Read)]
pub(crate) struct Signed<'a> {
    pub contents: Tlv<'a>,
    pub algorithm: Tlv<'a>,
    pub signature: BitString<'a>,
}

#[derive(Asn1Read)]
pub(crate) struct TbsCertificate<'a> {
    /// One less than the version's number.
    #[explicit(0)]
    pub version: Option<u8>,
    pub serial: Tlv<'a>,
    pub algorithm: Tlv<'a>,
    pub issuer: Tlv<'a>,
    pub validity: Tlv<'a>,
    pub subject: Tlv<'a>,
    pub key: Tlv<'a>,
    #[implicit(1)]
    _issuer_unique_id: Option<BitString<'a>>,
    #[implicit(2)]
    _subject_unique_id: Option<BitString<'a>>,
    #[explicit(3)]
    pub extensions: Option<SequenceOf<'a, Extension<'a>>>,
}

#[derive(Asn1Read)]
pub(crate) struct AlgorithmIdentifier<'a> {
    pub id: Oid,
    pub parameters: Option<Any<'a>>,
}

impl<'a> AlgorithmIdentifier<'a> {
    /// Parses the parameters. Returns `None` if they are absent or of another type.
    pub(crate) fn parameters_as<T: Asn1Readable<'a>>(&self) -> Option<T> {
        self.parameters.as_ref()?.0.parse().ok()
    }
}

pub(crate) type Name<'a> = SequenceOf<'a, UnsortedSet<'a, Attribute<'a>>>;

#[derive(Asn1Read)]
pub(crate) struct Attribute<'a> {
    pub id: Oid,
    pub value: Tlv<'a>,
}

#[derive(Asn1Read)]
pub(crate) struct Validity {
    pub(crate) not_before: Time,
    pub not_after: Time,
}

/// A time in UTC, with seconds. Go also accepts a zone offset, and a UTCTime without seconds.
#[derive(Asn1Read)]
pub(crate) enum Time {
    Utc(UtcTime),
    Generalized(X509GeneralizedTime),
}

impl Time {
    /// Converts the time to Unix seconds.
    pub(crate) fn unix_seconds(&self) -> Option<i64> {
        let time = match self {
            Self::Utc(time) => time.as_datetime(),
            Self::Generalized(time) => time.as_datetime(),
        };
        let date =
            Date::from_calendar_date(time.year().into(), Month::try_from(time.month()).ok()?, time.day()).ok()?;
        Some(date.with_hms(time.hour(), time.minute(), time.second()).ok()?.assume_utc().unix_timestamp())
    }
}

// Extensions (RFC 5280, section 4.2).

#[derive(Asn1Read)]
pub(crate) struct Extension<'a> {
    pub id: Oid,
    pub(crate) is_critical: Option<bool>,
    pub value: &'a [u8],
}

#[derive(Asn1Read)]
pub(crate) struct AuthorityKeyIdentifier<'a> {
    #[implicit(0)]
    pub key_id: Option<&'a [u8]>,
    #[implicit(1)]
    _issuer: Option<Sequence<'a>>,
    #[implicit(2)]
    _serial: Option<&'a [u8]>,
}

#[derive(Asn1Read)]
pub(crate) struct BasicConstraints {
    pub(crate) is_ca: Option<bool>,
    pub(crate) path_length: Option<i64>,
}

/// The types of names that Go evaluates.
#[derive(Asn1Read)]
pub(crate) enum GeneralName<'a> {
    #[implicit(1)]
    Email(IA5String<'a>),
    #[implicit(2)]
    Dns(IA5String<'a>),
    #[implicit(6)]
    Uri(IA5String<'a>),
    #[implicit(7)]
    Ip(&'a [u8]),
    Other(#[expect(dead_code, reason = "the field's type selects the parser")] Any<'a>),
}

#[derive(Asn1Read)]
pub(crate) struct NameConstraints<'a> {
    #[implicit(0)]
    pub(crate) permitted: Option<SequenceOf<'a, GeneralSubtree<'a>>>,
    #[implicit(1)]
    pub excluded: Option<SequenceOf<'a, GeneralSubtree<'a>>>,
}

#[derive(Asn1Read)]
pub(crate) struct GeneralSubtree<'a> {
    pub base: GeneralName<'a>,
    #[implicit(0)]
    _minimum: Option<BigInt<'a>>,
    #[implicit(1)]
    _maximum: Option<BigInt<'a>>,
}

#[derive(Asn1Read)]
pub(crate) struct PolicyInformation<'a> {
    pub policy: ObjectIdentifier,
    _qualifiers: Option<Sequence<'a>>,
}

#[derive(Asn1Read)]
pub(crate) struct PolicyMapping {
    pub(crate) issuer_policy: ObjectIdentifier,
    pub(crate) subject_policy: ObjectIdentifier,
}

#[derive(Asn1Read)]
pub(crate) struct PolicyConstraints {
    #[implicit(0)]
    pub(crate) require_explicit_policy: Option<i64>,
    #[implicit(1)]
    pub(crate) inhibit_policy_mapping: Option<i64>,
}

#[derive(Asn1Read)]
pub(crate) struct DistributionPoint<'a> {
    /// Go rejects the alternative, a name relative to the CRL's issuer.
    #[explicit(0)]
    _full_name: Option<Implicit<SequenceOf<'a, Any<'a>>, 0>>,
    #[implicit(1)]
    _reasons: Option<BitString<'a>>,
    #[implicit(2)]
    _issuer: Option<Sequence<'a>>,
}

#[derive(Asn1Read)]
pub(crate) struct AccessDescription<'a> {
    _method: Oid,
    _location: Any<'a>,
}

// CRLs (RFC 5280, section 5.1).

#[derive(Asn1Read)]
pub(crate) struct TbsCertList<'a> {
    _version: Option<u8>,
    _algorithm: AlgorithmIdentifier<'a>,
    _issuer: Sequence<'a>,
    _this_update: Time,
    _next_update: Option<Time>,
    pub revoked: Option<SequenceOf<'a, RevokedCertificate<'a>>>,
    #[explicit(0)]
    _extensions: Option<Sequence<'a>>,
}

#[derive(Asn1Read)]
pub(crate) struct RevokedCertificate<'a> {
    pub serial: BigInt<'a>,
    _date: Tlv<'a>,
    _extensions: Option<Sequence<'a>>,
}

// Keys and signatures.

#[derive(Asn1Read)]
pub(crate) struct SubjectPublicKeyInfo<'a> {
    pub algorithm: AlgorithmIdentifier<'a>,
    pub key: BitString<'a>,
}

/// PKCS #1 (RFC 8017, appendix A.1.1).
#[derive(Asn1Read)]
pub(crate) struct RsaPublicKey<'a> {
    pub(crate) modulus: BigUint<'a>,
    pub(crate) exponent: BigUint<'a>,
}

/// RFC 4055, section 3.1. The first three defaults belong to SHA-1, so those fields are required.
#[derive(Asn1Read)]
pub(crate) struct PssParameters<'a> {
    #[explicit(0, required)]
    pub hash: AlgorithmIdentifier<'a>,
    #[explicit(1, required)]
    pub mask: AlgorithmIdentifier<'a>,
    #[explicit(2, required)]
    pub(crate) salt_bytes: u8,
    #[explicit(3)]
    pub trailer: Option<u8>,
}

/// RFC 3279, section 2.2.3.
#[derive(Asn1Read)]
pub(crate) struct EcdsaSignature<'a> {
    pub r: BigUint<'a>,
    pub s: BigUint<'a>,
}
