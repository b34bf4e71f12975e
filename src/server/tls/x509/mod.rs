//! X.509 parsing and path validation (RFC 5280, section 6) with the verdicts of Go's `crypto/x509`.
//!
//! `verify` passes every chain through [`validate`]. webpki is not consulted: it ignores most
//! extensions of a trust anchor, and rejects certificates that etcd deployments use. The parser is
//! part of the verdict, because Go rejects a chain if it cannot parse one of its certificates.
//! The `asn1` crate reads all DER, by the structures in `schema`, and aws-lc does all cryptography.
//! `tests/server/security/certificates` compares the verdicts with etcd's.

mod alt_names;
mod certificate;
mod constraints;
mod extensions;
mod key;
mod path;
mod policy;
pub(crate) mod schema;
mod syntax;

pub(crate) use certificate::Certificate;
pub(crate) use extensions::Usage;
pub(crate) use key::{PublicKey, RSA_BITS, SUPPORTED_KEYS, SignatureAlgorithm};
pub(crate) use path::PathError;
pub(crate) use path::validate;
