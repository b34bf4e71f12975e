//! Key and certificate files, for TLS and JWTs. As in Go, a key's format is detected from its
//! contents and not from its PEM label.
//!
//! If Go's PEM rules find nothing, rustls's decoder is tried, because released versions accept the
//! sloppy framing that it tolerates. Error messages are phrased to follow the file's path.

use std::sync::Arc;

use asn1::Tlv;
use rustls::crypto::CryptoProvider;
use rustls::pki_types::pem::PemObject;
use rustls::pki_types::{CertificateDer, PrivateKeyDer, SubjectPublicKeyInfoDer};
use rustls::sign::SigningKey;

use super::pem::{self, CERTIFICATE};
use super::x509::schema::{RsaPublicKey, decode_list, first_value};
use super::x509::{Certificate, PublicKey, SUPPORTED_KEYS};

/// Returns the chain in a certificate file. It is never empty.
pub(crate) fn chain(file: &[u8]) -> Result<Vec<CertificateDer<'static>>, String> {
    let blocks = pem::blocks(file).into_iter().filter(|block| block.label == CERTIFICATE);
    let mut chain: Vec<_> = blocks.map(|block| CertificateDer::from(block.der)).collect();
    if chain.is_empty() {
        chain.extend(CertificateDer::pem_slice_iter(file).map_while(Result::ok));
    }
    if chain.is_empty() { Err(no_certificate(file)) } else { Ok(chain) }
}

/// The error for a file without certificates.
pub(crate) fn no_certificate(file: &[u8]) -> String {
    format!("has no certificate ({}); expected a PEM block that starts with BEGIN CERTIFICATE", pem::describe(file))
}

/// Loads the first private key of a file, and returns it with its public key.
pub(crate) fn private_key(file: &[u8], provider: &CryptoProvider) -> Result<(Arc<dyn SigningKey>, PublicKey), String> {
    let blocks = pem::blocks(file);
    let labeled = blocks.iter().find(|block| block.label == "PRIVATE KEY" || block.label.ends_with(" PRIVATE KEY"));
    // etcd's JWT library takes the first block, whatever its label.
    let der =
        labeled.or(blocks.first()).and_then(|block| PrivateKeyDer::try_from(first_value(&block.der)?.to_vec()).ok());
    let Some(der) = der.or_else(|| PrivateKeyDer::from_pem_slice(file).ok()) else {
        return Err(match String::from_utf8_lossy(file).contains("ENCRYPTED") {
            true => "is encrypted; expected a key without a passphrase, as `openssl pkey` writes it".into(),
            false => format!("has no private key ({}); expected PKCS #1, PKCS #8 or SEC 1 in PEM", pem::describe(file)),
        });
    };
    if let Some((version, public)) = rsa_header(&der) {
        public.check_supported().map_err(|key| format!("has {key}"))?;
        if version == 1 {
            return Err("has a multi-prime RSA key; expected a key with two primes".into());
        }
    }
    // The provider reports the same text for every defect, so its error adds nothing.
    let unusable = || format!("has a malformed or unsupported private key; expected {SUPPORTED_KEYS}");
    let key = provider.key_provider.load_private_key(der).map_err(|_| unusable())?;
    let public = key.public_key().and_then(|spki| PublicKey::from_spki(&spki)).ok_or_else(unusable)?;
    public.check_supported().map_err(|key| format!("has {key}"))?;
    Ok((key, public))
}

/// Returns the first public key of a file: a SubjectPublicKeyInfo, PKCS #1, or a certificate's key.
pub(crate) fn public_key(file: &[u8]) -> Result<PublicKey, String> {
    let parse = |der: &[u8]| {
        let bare = PublicKey::from_spki(der).or_else(|| PublicKey::from_pkcs1(der));
        bare.or_else(|| Some(Certificate::parse(der).ok()?.key))
    };
    let key = pem::blocks(file)
        .iter()
        .find_map(|block| parse(&block.der))
        .or_else(|| parse(&SubjectPublicKeyInfoDer::from_pem_slice(file).ok()?))
        .or_else(|| parse(&CertificateDer::from_pem_slice(file).ok()?))
        .ok_or_else(|| {
            let found = pem::describe(file);
            format!("has no usable public key ({found}); expected PUBLIC KEY, RSA PUBLIC KEY or CERTIFICATE in PEM")
        })?;
    key.check_supported().map_err(|key| format!("has {key}"))?;
    Ok(key)
}

/// The version and public key of an RSA private key. They explain why the provider rejects it.
fn rsa_header(key: &PrivateKeyDer<'_>) -> Option<(u8, PublicKey)> {
    let pkcs1 = match key {
        // The key follows the version and the algorithm (RFC 5208, section 5).
        PrivateKeyDer::Pkcs8(key) => decode_list::<Tlv<'_>>(key.secret_pkcs8_der())?.nth(2)?.parse().ok()?,
        // rustls takes a multi-prime key for SEC 1, because both have version 1.
        _ => key.secret_der(),
    };
    // The private numbers follow these three fields (RFC 8017, appendix A.1.2).
    let mut fields = decode_list::<Tlv<'_>>(pkcs1)?;
    let version = fields.next()?.parse().ok()?;
    let modulus = fields.next()?.parse().ok()?;
    let exponent = fields.next()?.parse().ok()?;
    Some((version, PublicKey::from_rsa(&RsaPublicKey { modulus, exponent })?))
}
