//! A parsed certificate (RFC 5280, section 4.1), at least as strict as Go's `x509.ParseCertificate`.

use asn1::{IA5String, NumericString, ObjectIdentifier, Tlv, Utf8String, oid};

use super::extensions::Extensions;
use super::key::{PublicKey, SignatureAlgorithm};
use super::schema::{Name, Signed, TbsCertificate, Validity, decode, digits, whole_bytes};
use super::syntax::consists_of;

const COMMON_NAME: ObjectIdentifier = oid!(2, 5, 4, 3);

const UTF8_STRING: u8 = 12;
const NUMERIC_STRING: u8 = 18;
const PRINTABLE_STRING: u8 = 19;
const T61_STRING: u8 = 20;
const IA5_STRING: u8 = 22;
const BMP_STRING: u8 = 30;

/// A well-formed certificate. Parsing says nothing about trust.
#[derive(Debug)]
pub(crate) struct Certificate {
    /// The complete encoding.
    pub der: Vec<u8>,
    /// 1, 2 or 3.
    pub version: u8,
    /// Big-endian, without leading zeros.
    pub serial: Vec<u8>,
    /// The encoded name. Names are compared byte for byte.
    pub issuer: Vec<u8>,
    /// The encoded name.
    pub subject: Vec<u8>,
    /// The subject's last common name, or "".
    pub(crate) common_name: String,
    /// Unix seconds.
    pub(crate) not_before: i64,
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
    pub(crate) fn parse(der: &[u8]) -> Result<Self, String> {
        Self::parse_fields(der).map_err(|reason| format!("x509: {reason}"))
    }

    /// Returns true if `der` has the outer structure of a certificate, whatever its fields contain.
    pub(crate) fn has_envelope(der: &[u8]) -> bool {
        decode::<Signed<'_>>(der).is_some()
    }

    fn parse_fields(der: &[u8]) -> Result<Self, String> {
        let signed: Signed<'_> = decode(der).ok_or("malformed certificate")?;
        let signature = whole_bytes(&signed.signature).ok_or("malformed signature")?;
        let fields: TbsCertificate<'_> = decode(signed.contents.full_data()).ok_or("malformed tbs certificate")?;
        let version = match fields.version.unwrap_or(0) {
            encoded @ 0..=2 => encoded + 1,
            _ => return Err("invalid version".into()),
        };
        let serial = decode(fields.serial.full_data()).ok_or("malformed or negative serial number")?;
        if fields.algorithm != signed.algorithm {
            return Err("inner and outer signature algorithm identifiers don't match".into());
        }
        let algorithm = decode(signed.algorithm.full_data()).ok_or("malformed signature algorithm identifier")?;
        common_name(fields.issuer).ok_or("malformed issuer")?;
        let (not_before, not_after) = validity_seconds(fields.validity).ok_or("malformed validity")?;
        let common_name = common_name(fields.subject).ok_or("malformed subject")?;
        let key = PublicKey::from_spki(fields.key.full_data());
        // Go ignores the extensions of earlier versions.
        let extensions = fields.extensions.filter(|_| version == 3).into_iter().flatten();
        Ok(Self {
            der: der.to_vec(),
            version,
            serial: digits(serial).to_vec(),
            issuer: fields.issuer.full_data().to_vec(),
            subject: fields.subject.full_data().to_vec(),
            common_name,
            not_before,
            not_after,
            key: key.ok_or("malformed public key or unsupported elliptic curve")?,
            extensions: Extensions::parse(extensions)?,
            algorithm: SignatureAlgorithm::from_identifier(&algorithm),
            signed: signed.contents.full_data().to_vec(),
            signature: signature.to_vec(),
        })
    }

    /// Verifies the certificate's signature with the issuer's key.
    ///
    /// # Errors
    /// The signature is wrong, or its algorithm or the key is unsupported.
    pub(crate) fn verify_signature(&self, key: &PublicKey) -> Result<(), String> {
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

fn validity_seconds(validity: Tlv<'_>) -> Option<(i64, i64)> {
    let Validity { not_before, not_after } = validity.parse().ok()?;
    Some((not_before.unix_seconds()?, not_after.unix_seconds()?))
}

/// The last common name of a distinguished name, or "". Returns `None` if any attribute is malformed.
fn common_name(name: Tlv<'_>) -> Option<String> {
    let mut common_name = String::new();
    for attribute in name.parse::<Name<'_>>().ok()?.flat_map(|component| component.0) {
        let text = attribute_text(attribute.value)?;
        if attribute.id.0 == COMMON_NAME {
            common_name = text;
        }
    }
    Some(common_name)
}

/// Decodes the string types that Go allows in a name.
fn attribute_text(value: Tlv<'_>) -> Option<String> {
    let bytes = value.data();
    let text = match value.tag().as_u8()? {
        UTF8_STRING => value.parse::<Utf8String<'_>>().ok()?.as_str(),
        IA5_STRING => value.parse::<IA5String<'_>>().ok()?.as_str(),
        NUMERIC_STRING => value.parse::<NumericString<'_>>().ok()?.as_str(),
        // Go allows `*` and `&` beyond the standard's alphabet.
        PRINTABLE_STRING => str::from_utf8(bytes).ok().filter(|text| consists_of(text, " '()+,-./:=?*&"))?,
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
        _ => return None,
    };
    Some(text.to_owned())
}
