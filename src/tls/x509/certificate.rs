//! A parsed certificate (RFC 5280, section 4.1), as strict as Go's `x509.ParseCertificate`.

use super::der::{INTEGER, Reader, SET, constructed, primitive};
use super::extensions::Extensions;
use super::key::{PublicKey, SignatureAlgorithm};
use super::syntax::{ascii, consists_of};

const COMMON_NAME: &[u8] = b"\x55\x04\x03";

const UTF8_STRING: u8 = 12;
const NUMERIC_STRING: u8 = 18;
const PRINTABLE_STRING: u8 = 19;
const T61_STRING: u8 = 20;
const IA5_STRING: u8 = 22;
const BMP_STRING: u8 = 30;

/// A well-formed certificate. Parsing says nothing about trust.
#[derive(Debug)]
pub struct Certificate {
    /// The complete encoding.
    pub der: Vec<u8>,
    /// 1, 2 or 3.
    pub version: i64,
    /// Big-endian, without leading zeros.
    pub serial: Vec<u8>,
    /// The encoded name. Names are compared byte for byte.
    pub issuer: Vec<u8>,
    /// The encoded name.
    pub subject: Vec<u8>,
    /// The subject's last common name, or "".
    pub common_name: String,
    /// Unix seconds.
    pub not_before: i64,
    /// Unix seconds.
    pub not_after: i64,
    pub key: PublicKey,
    pub extensions: Extensions,
    /// `None` if it is unsupported, which does not matter for a trust anchor.
    algorithm: Option<SignatureAlgorithm>,
    /// The encoded TBSCertificate.
    signed: Vec<u8>,
    signature: Vec<u8>,
}

impl Certificate {
    /// Parses one DER certificate.
    ///
    /// # Errors
    /// The field that is malformed.
    pub fn parse(der: &[u8]) -> Result<Self, String> {
        Self::parse_fields(der).map_err(|reason| format!("x509: {reason}"))
    }

    /// Returns true if `der` has the outer structure of a certificate, whatever its fields contain.
    pub fn has_envelope(der: &[u8]) -> bool {
        envelope(der).is_some()
    }

    fn parse_fields(der: &[u8]) -> Result<Self, String> {
        let [signed, algorithm, signature] = envelope(der).ok_or("malformed certificate")?;
        let mut fields = Reader(signed).sequence().ok_or("malformed tbs certificate")?;
        let version = read_version(&mut fields).ok_or("invalid version")?;
        let serial = fields.unsigned().ok_or("malformed or negative serial number")?;
        if fields.encoded() != Some(algorithm) {
            return Err("inner and outer signature algorithm identifiers don't match".into());
        }
        let (oid, parameters) = Reader(algorithm).algorithm().ok_or("malformed signature algorithm identifier")?;
        let (issuer, _) = read_name(&mut fields).ok_or("malformed issuer")?;
        let validity = fields.sequence().and_then(|mut times| Some((times.time()?, times.time()?)));
        let (not_before, not_after) = validity.ok_or("malformed validity")?;
        let (subject, common_name) = read_name(&mut fields).ok_or("malformed subject")?;
        let key = fields.encoded().and_then(PublicKey::from_spki);
        Ok(Self {
            der: der.to_vec(),
            version,
            serial: serial.to_vec(),
            issuer,
            subject,
            common_name,
            not_before,
            not_after,
            key: key.ok_or("malformed public key or unsupported elliptic curve")?,
            extensions: Extensions::parse(extension_list(fields, version).ok_or("malformed extensions")?)?,
            algorithm: SignatureAlgorithm::from_identifier(oid, parameters),
            signed: signed.to_vec(),
            signature: signature.to_vec(),
        })
    }

    /// Verifies the certificate's signature with the issuer's key.
    ///
    /// # Errors
    /// The signature is wrong, or its algorithm or the key is unsupported.
    pub fn verify_signature(&self, key: &PublicKey) -> Result<(), String> {
        let algorithm = self.algorithm.ok_or(
            "x509: insecure or unsupported signature algorithm; expected SHA-256, SHA-384, SHA-512 or Ed25519",
        )?;
        key.check_supported().map_err(|key| format!("x509: the issuer has {key}"))?;
        match key.verifies(algorithm, &self.signed, &self.signature) {
            true => Ok(()),
            false => Err("x509: signature verification failure".into()),
        }
    }
}

/// Splits a certificate into the signed part, the algorithm identifier and the signature.
fn envelope(der: &[u8]) -> Option<[&[u8]; 3]> {
    let mut input = Reader(der);
    let mut fields = input.sequence().filter(|_| input.is_empty())?;
    Some([fields.encoded()?, fields.encoded()?, fields.aligned_bits()?])
}

fn read_version(fields: &mut Reader<'_>) -> Option<i64> {
    let Some(mut field) = fields.optional(constructed(0))? else { return Some(1) };
    field.integer(INTEGER).filter(|number| (0..=2).contains(number) && field.is_empty()).map(|number| number + 1)
}

/// Skips the unique identifiers and returns the extensions, which only version 3 has.
fn extension_list(mut fields: Reader<'_>, version: i64) -> Option<Reader<'_>> {
    if version >= 2 {
        fields.optional(primitive(1))?;
        fields.optional(primitive(2))?;
    }
    match version == 3 && fields.is_at(constructed(3)) {
        true => fields.read(constructed(3))?.sequence(),
        false => Some(Reader::default()),
    }
}

/// Reads a distinguished name, and returns its encoding and its last common name.
fn read_name(fields: &mut Reader<'_>) -> Option<(Vec<u8>, String)> {
    let encoded = fields.encoded()?;
    let mut common_name = String::new();
    Reader(encoded).sequence()?.each(|components| {
        components.read(SET)?.each(|attributes| {
            let mut attribute = attributes.sequence()?;
            let (oid, value) = (attribute.oid()?, read_string(&mut attribute)?);
            if oid == COMMON_NAME {
                common_name = value;
            }
            Some(())
        })
    })?;
    Some((encoded.to_vec(), common_name))
}

fn read_string(field: &mut Reader<'_>) -> Option<String> {
    let (tag, bytes) = field.any()?;
    let text = match tag {
        UTF8_STRING => str::from_utf8(bytes).ok(),
        IA5_STRING => ascii(bytes),
        // Go allows `*` and `&` beyond the standard's alphabet.
        PRINTABLE_STRING => ascii(bytes).filter(|text| consists_of(text, " '()+,-./:=?*&")),
        NUMERIC_STRING => ascii(bytes).filter(|text| text.chars().all(|c| c.is_ascii_digit() || c == ' ')),
        // Go reads T.61 as Latin-1.
        T61_STRING => return Some(bytes.iter().copied().map(char::from).collect()),
        BMP_STRING => {
            let (units, []) = bytes.strip_suffix(&[0, 0]).unwrap_or(bytes).as_chunks() else { return None };
            let decode = |unit: &[u8; 2]| match u16::from_be_bytes(*unit) {
                0xfdd0..=0xfdef | 0xfffe.. => None,
                code => char::from_u32(code.into()),
            };
            return units.iter().map(decode).collect();
        }
        _ => None,
    };
    text.map(str::to_owned)
}
