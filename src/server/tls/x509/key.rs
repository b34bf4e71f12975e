//! Public keys and signature verification, for certificates, TLS handshakes and JWTs.

use std::fmt;
use std::ops::RangeInclusive;

use asn1::{Null, ObjectIdentifier, oid};
use aws_lc_rs::signature as lc;
use aws_lc_rs::signature::{ParsedPublicKey, RsaPublicKeyComponents, UnparsedPublicKey};
use rustls::SignatureScheme;

use super::schema::{
    AlgorithmIdentifier, PssParameters, RsaPublicKey, SubjectPublicKeyInfo, decode, digits, whole_bytes,
};

/// The supported sizes of an RSA modulus. Go's minimum is 1024 bits.
pub(crate) const RSA_BITS: RangeInclusive<usize> = 2048..=8192;
/// The supported key types, for error messages.
pub(crate) const SUPPORTED_KEYS: &str = "RSA of 2048 to 8192 bits, ECDSA on P-256, P-384 or P-521, or Ed25519";

const RSA: ObjectIdentifier = oid!(1, 2, 840, 113549, 1, 1, 1);
const MGF1: ObjectIdentifier = oid!(1, 2, 840, 113549, 1, 1, 8);
const RSA_PSS: ObjectIdentifier = oid!(1, 2, 840, 113549, 1, 1, 10);
const RSA_SHA256: ObjectIdentifier = oid!(1, 2, 840, 113549, 1, 1, 11);
const RSA_SHA384: ObjectIdentifier = oid!(1, 2, 840, 113549, 1, 1, 12);
const RSA_SHA512: ObjectIdentifier = oid!(1, 2, 840, 113549, 1, 1, 13);
const EC: ObjectIdentifier = oid!(1, 2, 840, 10045, 2, 1);
const ECDSA_SHA256: ObjectIdentifier = oid!(1, 2, 840, 10045, 4, 3, 2);
const ECDSA_SHA384: ObjectIdentifier = oid!(1, 2, 840, 10045, 4, 3, 3);
const ECDSA_SHA512: ObjectIdentifier = oid!(1, 2, 840, 10045, 4, 3, 4);
const P224: ObjectIdentifier = oid!(1, 3, 132, 0, 33);
const P256: ObjectIdentifier = oid!(1, 2, 840, 10045, 3, 1, 7);
const P384: ObjectIdentifier = oid!(1, 3, 132, 0, 34);
const P521: ObjectIdentifier = oid!(1, 3, 132, 0, 35);
const ED25519: ObjectIdentifier = oid!(1, 3, 101, 112);
const SHA256: ObjectIdentifier = oid!(2, 16, 840, 1, 101, 3, 4, 2, 1);
const SHA384: ObjectIdentifier = oid!(2, 16, 840, 1, 101, 3, 4, 2, 2);
const SHA512: ObjectIdentifier = oid!(2, 16, 840, 1, 101, 3, 4, 2, 3);

/// The hash function of a signature.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Hash {
    Sha256,
    Sha384,
    Sha512,
}

/// A supported elliptic curve.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Curve {
    P256,
    P384,
    P521,
}

impl Curve {
    fn algorithm(self, hash: Hash) -> &'static lc::EcdsaVerificationAlgorithm {
        match (self, hash) {
            (Self::P256, Hash::Sha256) => &lc::ECDSA_P256_SHA256_ASN1,
            (Self::P256, Hash::Sha384) => &lc::ECDSA_P256_SHA384_ASN1,
            (Self::P256, Hash::Sha512) => &lc::ECDSA_P256_SHA512_ASN1,
            (Self::P384, Hash::Sha256) => &lc::ECDSA_P384_SHA256_ASN1,
            (Self::P384, Hash::Sha384) => &lc::ECDSA_P384_SHA384_ASN1,
            (Self::P384, Hash::Sha512) => &lc::ECDSA_P384_SHA512_ASN1,
            (Self::P521, Hash::Sha256) => &lc::ECDSA_P521_SHA256_ASN1,
            (Self::P521, Hash::Sha384) => &lc::ECDSA_P521_SHA384_ASN1,
            (Self::P521, Hash::Sha512) => &lc::ECDSA_P521_SHA512_ASN1,
        }
    }
}

/// A signature algorithm that Go accepts.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum SignatureAlgorithm {
    RsaPkcs1(Hash),
    RsaPss(Hash),
    Ecdsa(Hash),
    Ed25519,
}

impl SignatureAlgorithm {
    /// The TLS signature schemes, in order of preference.
    pub(crate) const SCHEMES: [(SignatureScheme, Self); 10] = [
        (SignatureScheme::ECDSA_NISTP256_SHA256, Self::Ecdsa(Hash::Sha256)),
        (SignatureScheme::ECDSA_NISTP384_SHA384, Self::Ecdsa(Hash::Sha384)),
        (SignatureScheme::ECDSA_NISTP521_SHA512, Self::Ecdsa(Hash::Sha512)),
        (SignatureScheme::ED25519, Self::Ed25519),
        (SignatureScheme::RSA_PSS_SHA256, Self::RsaPss(Hash::Sha256)),
        (SignatureScheme::RSA_PSS_SHA384, Self::RsaPss(Hash::Sha384)),
        (SignatureScheme::RSA_PSS_SHA512, Self::RsaPss(Hash::Sha512)),
        (SignatureScheme::RSA_PKCS1_SHA256, Self::RsaPkcs1(Hash::Sha256)),
        (SignatureScheme::RSA_PKCS1_SHA384, Self::RsaPkcs1(Hash::Sha384)),
        (SignatureScheme::RSA_PKCS1_SHA512, Self::RsaPkcs1(Hash::Sha512)),
    ];

    /// The algorithm of a TLS signature scheme, if it is supported.
    pub(crate) fn from_scheme(scheme: SignatureScheme) -> Option<Self> {
        Self::SCHEMES.into_iter().find_map(|(known, algorithm)| (known == scheme).then_some(algorithm))
    }

    /// The algorithm of an AlgorithmIdentifier, if it is supported.
    pub(crate) fn from_identifier(identifier: &AlgorithmIdentifier<'_>) -> Option<Self> {
        Some(match identifier.id.0 {
            RSA_SHA256 => Self::RsaPkcs1(Hash::Sha256),
            RSA_SHA384 => Self::RsaPkcs1(Hash::Sha384),
            RSA_SHA512 => Self::RsaPkcs1(Hash::Sha512),
            RSA_PSS => Self::RsaPss(pss_hash(&identifier.parameters_as()?)?),
            ECDSA_SHA256 => Self::Ecdsa(Hash::Sha256),
            ECDSA_SHA384 => Self::Ecdsa(Hash::Sha384),
            ECDSA_SHA512 => Self::Ecdsa(Hash::Sha512),
            ED25519 if identifier.parameters.is_none() => Self::Ed25519,
            _ => return None,
        })
    }
}

/// The hash of an RSA-PSS signature. Go requires a single hash, and a salt of the hash's length.
fn pss_hash(parameters: &PssParameters<'_>) -> Option<Hash> {
    let (hash, hash_bytes) = hash_and_length(&parameters.hash)?;
    let (mask_hash, _) = hash_and_length(&parameters.mask.parameters_as()?)?;
    let is_supported = parameters.mask.id.0 == MGF1
        && mask_hash == hash
        && parameters.salt_bytes == hash_bytes
        && parameters.trailer.is_none_or(|trailer| trailer == 1);
    is_supported.then_some(hash)
}

/// A supported hash, with the length of its output in bytes.
fn hash_and_length(identifier: &AlgorithmIdentifier<'_>) -> Option<(Hash, u8)> {
    if identifier.parameters.is_some() {
        identifier.parameters_as::<Null>()?;
    }
    match identifier.id.0 {
        SHA256 => Some((Hash::Sha256, 32)),
        SHA384 => Some((Hash::Sha384, 48)),
        SHA512 => Some((Hash::Sha512, 64)),
        _ => None,
    }
}

/// A public key. Equal keys compare equal, whichever format they were read from.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) enum PublicKey {
    /// Both numbers are big-endian, without leading zeros.
    Rsa {
        modulus: Vec<u8>,
        exponent: Vec<u8>,
    },
    /// An uncompressed point on the curve.
    Ecdsa(Curve, Vec<u8>),
    Ed25519([u8; 32]),
    /// A key that verifies nothing. Its certificate is harmless unless a path needs it.
    Unsupported,
}

impl PublicKey {
    /// Parses a SubjectPublicKeyInfo. Returns `None` if it is malformed or Go does not know its curve.
    pub(crate) fn from_spki(der: &[u8]) -> Option<Self> {
        let SubjectPublicKeyInfo { algorithm, key } = decode(der)?;
        let key = whole_bytes(&key)?;
        match algorithm.id.0 {
            RSA => algorithm.parameters_as::<Null>().and(Self::from_pkcs1(key)),
            ED25519 => key.try_into().ok().filter(|_| algorithm.parameters.is_none()).map(Self::Ed25519),
            EC if key.first() != Some(&4) => None,
            EC => {
                let curve = match algorithm.parameters_as()? {
                    P224 => return Some(Self::Unsupported),
                    P256 => Curve::P256,
                    P384 => Curve::P384,
                    P521 => Curve::P521,
                    _ => return None,
                };
                let is_on_curve = ParsedPublicKey::new(curve.algorithm(Hash::Sha256), key).is_ok();
                is_on_curve.then(|| Self::Ecdsa(curve, key.to_vec()))
            }
            _ => Some(Self::Unsupported),
        }
    }

    /// Parses an RSAPublicKey (RFC 8017, appendix A.1.1).
    pub(crate) fn from_pkcs1(der: &[u8]) -> Option<Self> {
        Self::from_rsa(&decode(der)?)
    }

    /// Converts an RSA key. Returns `None` for a zero, or for an exponent that Go cannot represent.
    pub(crate) fn from_rsa(key: &RsaPublicKey<'_>) -> Option<Self> {
        let (modulus, exponent) = (digits(key.modulus).to_vec(), digits(key.exponent).to_vec());
        (!modulus.is_empty() && (1..64).contains(&bit_length(&exponent))).then_some(Self::Rsa { modulus, exponent })
    }

    /// The size of the modulus, if this is an RSA key.
    pub(crate) fn rsa_bits(&self) -> Option<usize> {
        if let Self::Rsa { modulus, .. } = self { Some(bit_length(modulus)) } else { None }
    }

    /// Checks that the key can verify signatures.
    ///
    /// # Errors
    /// A noun phrase that describes the key and its defect.
    pub(crate) fn check_supported(&self) -> Result<(), String> {
        let defect = match self {
            Self::Rsa { modulus, .. } if bit_length(modulus) < *RSA_BITS.start() => ", which is too short",
            Self::Rsa { modulus, .. } if bit_length(modulus) > *RSA_BITS.end() => ", which is too long",
            Self::Rsa { exponent, .. } if bit_length(exponent) > 31 => " with a public exponent above 31 bits",
            Self::Unsupported => "",
            Self::Rsa { .. } | Self::Ecdsa(..) | Self::Ed25519(_) => return Ok(()),
        };
        Err(format!("{self}{defect}; expected {SUPPORTED_KEYS}"))
    }

    /// Returns true if the key fits an algorithm of TLS 1.3 or JWT, where the hash implies the curve.
    pub(crate) fn fits(&self, algorithm: SignatureAlgorithm) -> bool {
        matches!(
            (self, algorithm),
            (Self::Rsa { .. }, SignatureAlgorithm::RsaPkcs1(_) | SignatureAlgorithm::RsaPss(_))
                | (Self::Ecdsa(Curve::P256, _), SignatureAlgorithm::Ecdsa(Hash::Sha256))
                | (Self::Ecdsa(Curve::P384, _), SignatureAlgorithm::Ecdsa(Hash::Sha384))
                | (Self::Ecdsa(Curve::P521, _), SignatureAlgorithm::Ecdsa(Hash::Sha512))
                | (Self::Ed25519(_), SignatureAlgorithm::Ed25519)
        )
    }

    /// Returns true if this key signed `message`. An ECDSA signature is in DER.
    pub(crate) fn verifies(&self, algorithm: SignatureAlgorithm, message: &[u8], signature: &[u8]) -> bool {
        match (self, algorithm) {
            (Self::Rsa { modulus, exponent }, _) if self.check_supported().is_ok() => {
                let parameters = match algorithm {
                    SignatureAlgorithm::RsaPkcs1(Hash::Sha256) => &lc::RSA_PKCS1_2048_8192_SHA256,
                    SignatureAlgorithm::RsaPkcs1(Hash::Sha384) => &lc::RSA_PKCS1_2048_8192_SHA384,
                    SignatureAlgorithm::RsaPkcs1(Hash::Sha512) => &lc::RSA_PKCS1_2048_8192_SHA512,
                    SignatureAlgorithm::RsaPss(Hash::Sha256) => &lc::RSA_PSS_2048_8192_SHA256,
                    SignatureAlgorithm::RsaPss(Hash::Sha384) => &lc::RSA_PSS_2048_8192_SHA384,
                    SignatureAlgorithm::RsaPss(Hash::Sha512) => &lc::RSA_PSS_2048_8192_SHA512,
                    SignatureAlgorithm::Ecdsa(_) | SignatureAlgorithm::Ed25519 => return false,
                };
                RsaPublicKeyComponents { n: modulus, e: exponent }.verify(parameters, message, signature).is_ok()
            }
            (Self::Ecdsa(curve, point), SignatureAlgorithm::Ecdsa(hash)) => {
                UnparsedPublicKey::new(curve.algorithm(hash), point).verify(message, signature).is_ok()
            }
            (Self::Ed25519(key), SignatureAlgorithm::Ed25519) => {
                UnparsedPublicKey::new(&lc::ED25519, key).verify(message, signature).is_ok()
            }
            _ => false,
        }
    }

    /// Like [`Self::verifies`], but an ECDSA signature is `r || s`, as in a JWT.
    pub(crate) fn verifies_fixed(&self, algorithm: SignatureAlgorithm, message: &[u8], signature: &[u8]) -> bool {
        let Self::Ecdsa(curve, point) = self else { return self.verifies(algorithm, message, signature) };
        let fixed = match curve {
            Curve::P256 => &lc::ECDSA_P256_SHA256_FIXED,
            Curve::P384 => &lc::ECDSA_P384_SHA384_FIXED,
            Curve::P521 => &lc::ECDSA_P521_SHA512_FIXED,
        };
        self.fits(algorithm) && UnparsedPublicKey::new(fixed, point).verify(message, signature).is_ok()
    }
}

impl fmt::Display for PublicKey {
    fn fmt(&self, out: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Rsa { modulus, .. } => write!(out, "an RSA key of {} bits", bit_length(modulus)),
            Self::Ecdsa(Curve::P256, _) => out.write_str("an ECDSA key on P-256"),
            Self::Ecdsa(Curve::P384, _) => out.write_str("an ECDSA key on P-384"),
            Self::Ecdsa(Curve::P521, _) => out.write_str("an ECDSA key on P-521"),
            Self::Ed25519(_) => out.write_str("an Ed25519 key"),
            Self::Unsupported => out.write_str("a key of an unsupported type"),
        }
    }
}

fn bit_length(number: &[u8]) -> usize {
    number.first().map_or(0, |first| number.len() * 8 - first.leading_zeros() as usize)
}
