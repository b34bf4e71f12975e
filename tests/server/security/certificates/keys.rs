//! The keys of generated certificates, and their signatures with each hash.

use aws_lc_rs::digest::{self, Digest};
use aws_lc_rs::encoding::AsDer;
use aws_lc_rs::rand::SystemRandom;
use aws_lc_rs::signature::{self as lc, EcdsaKeyPair, Ed25519KeyPair, KeyPair, RsaKeyPair};
use rustls::pki_types::PrivateKeyDer;
use rustls::pki_types::pem::PemObject;

use super::der::{NULL, element, oid, sequence};

pub enum Key {
    /// With the only hash that aws-lc signs on this curve.
    Ecdsa(EcdsaKeyPair, &'static digest::Algorithm),
    Ed25519(Ed25519KeyPair),
    Rsa {
        pair: RsaKeyPair,
        uses_pss: bool,
    },
}

impl Key {
    /// Generates a key. RSA keys are slow to generate, so they all come from one fixture.
    pub fn new(kind: &str) -> Self {
        let ecdsa = |curve, hash| Self::Ecdsa(EcdsaKeyPair::generate(curve).unwrap(), hash);
        match kind {
            "p256" => ecdsa(&lc::ECDSA_P256_SHA256_ASN1_SIGNING, &digest::SHA256),
            "p384" => ecdsa(&lc::ECDSA_P384_SHA384_ASN1_SIGNING, &digest::SHA384),
            "p521" => ecdsa(&lc::ECDSA_P521_SHA512_ASN1_SIGNING, &digest::SHA512),
            "k256" => ecdsa(&lc::ECDSA_P256K1_SHA256_ASN1_SIGNING, &digest::SHA256),
            "ed25519" => Self::Ed25519(Ed25519KeyPair::generate().unwrap()),
            "rsa" | "pss" => {
                let der = PrivateKeyDer::from_pem_slice(include_bytes!("../../../fixtures/rsa-2048.pem")).unwrap();
                let pair = RsaKeyPair::from_pkcs8(der.secret_der()).or_else(|_| RsaKeyPair::from_der(der.secret_der()));
                Self::Rsa { pair: pair.unwrap(), uses_pss: kind == "pss" }
            }
            _ => panic!("unknown key type {kind}"),
        }
    }

    pub fn spki(&self) -> Vec<u8> {
        match self {
            Self::Ecdsa(pair, _) => pair.public_key().as_der().unwrap().as_ref().to_vec(),
            Self::Ed25519(pair) => pair.public_key().as_der().unwrap().as_ref().to_vec(),
            Self::Rsa { pair, .. } => pair.public_key().as_der().unwrap().as_ref().to_vec(),
        }
    }

    pub fn pkcs8(&self) -> Vec<u8> {
        match self {
            Self::Ecdsa(pair, _) => pair.to_pkcs8v1().unwrap().as_ref().to_vec(),
            Self::Ed25519(pair) => pair.to_pkcs8v1().unwrap().as_ref().to_vec(),
            Self::Rsa { pair, .. } => pair.as_der().unwrap().as_ref().to_vec(),
        }
    }

    /// The AlgorithmIdentifier for [`Self::sign`], with or without NULL parameters.
    pub fn algorithm(&self, hash: &str, has_null: bool) -> Vec<u8> {
        let identifier = |dotted: &str| sequence([oid(dotted), if has_null { NULL.into() } else { Vec::new() }]);
        let index = sha2_index(hash);
        match self {
            Self::Ecdsa(..) if hash == "1" => identifier("1.2.840.10045.4.1"),
            Self::Ecdsa(..) if hash == "224" => identifier("1.2.840.10045.4.3.1"),
            Self::Ecdsa(..) => identifier(&format!("1.2.840.10045.4.3.{}", 2 + index)),
            Self::Ed25519(_) => identifier("1.3.101.112"),
            Self::Rsa { uses_pss: false, .. } => identifier(&format!("1.2.840.113549.1.1.{}", 11 + index)),
            Self::Rsa { uses_pss: true, .. } => {
                let hash = identifier(&format!("2.16.840.1.101.3.4.2.{}", 1 + index));
                let mask = sequence([oid("1.2.840.113549.1.1.8"), hash.clone()]);
                let salt = element(2, [32 + 16 * index as u8]);
                let parameters = sequence([element(0xa0, hash), element(0xa1, mask), element(0xa2, salt)]);
                sequence([oid("1.2.840.113549.1.1.10"), parameters])
            }
        }
    }

    /// Signs with SHA-`hash`. RSA uses SHA-256 in place of the weak hashes, which aws-lc cannot sign.
    pub fn sign(&self, hash: &str, message: &[u8]) -> Vec<u8> {
        match self {
            Self::Ecdsa(pair, native) => {
                let hash = match hash {
                    "1" => &digest::SHA1_FOR_LEGACY_USE_ONLY,
                    "224" => &digest::SHA224,
                    _ => [&digest::SHA256, &digest::SHA384, &digest::SHA512][sha2_index(hash)],
                };
                // ECDSA reads the digest's leftmost bits as a number, so resizing keeps its meaning.
                let mut number = vec![0; native.output_len.saturating_sub(hash.output_len)];
                number.extend(digest::digest(hash, message).as_ref());
                let digest = Digest::import_less_safe(&number[..native.output_len], native).unwrap();
                pair.sign_digest(&digest).unwrap().as_ref().to_vec()
            }
            Self::Ed25519(pair) => pair.sign(message).as_ref().to_vec(),
            Self::Rsa { pair, uses_pss } => {
                let paddings = match uses_pss {
                    true => [&lc::RSA_PSS_SHA256, &lc::RSA_PSS_SHA384, &lc::RSA_PSS_SHA512],
                    false => [&lc::RSA_PKCS1_SHA256, &lc::RSA_PKCS1_SHA384, &lc::RSA_PKCS1_SHA512],
                };
                let mut signature = vec![0; pair.public_modulus_len()];
                pair.sign(paddings[sha2_index(hash)], &SystemRandom::new(), message, &mut signature).unwrap();
                signature
            }
        }
    }
}

fn sha2_index(hash: &str) -> usize {
    ["256", "384", "512"].iter().position(|known| *known == hash).unwrap_or(0)
}
