//! TLS certificates for the clusters that the harness starts and for its clients.
//!
//! One CA signs all certificates. Their validity outlasts any injected clock jump. The keys are
//! stored unprotected in the run directory, because they are for tests only.

use std::net::IpAddr;
use std::path::{Path, PathBuf};

use anyhow::Context;
use rcgen::{
    BasicConstraints, CertificateParams, CertifiedIssuer, DnType, ExtendedKeyUsagePurpose, IsCa, KeyPair,
    KeyUsagePurpose,
};

pub use crate::client::Credentials;
use crate::resolver::host_name;

/// The subdirectory of a run that holds the certificates.
pub const DIRECTORY: &str = "tls";
/// File name of the CA certificate.
const CA: &str = "ca.crt";
/// File stem and common name of the client certificate.
const CLIENT: &str = "client";

/// A member's TLS files. It presents the same certificate to clients and peers.
#[derive(Clone, Debug, PartialEq, Eq, serde::Serialize)]
pub struct Files {
    /// The trusted CA certificate.
    pub ca: PathBuf,
    /// The member's certificate.
    pub cert: PathBuf,
    /// The member's private key.
    pub key: PathBuf,
}

/// Generates a CA, a certificate for each member's addresses and a client certificate, as PEM files
/// in `directory`. Returns the members' files and the client credentials.
pub fn make(directory: &Path, members: &[Vec<IpAddr>]) -> anyhow::Result<(Vec<Files>, Credentials)> {
    std::fs::create_dir_all(directory).with_context(|| directory.display().to_string())?;
    let mut params = CertificateParams::default();
    params.distinguished_name.push(DnType::CommonName, "jepsen");
    params.is_ca = IsCa::Ca(BasicConstraints::Unconstrained);
    params.key_usages = vec![KeyUsagePurpose::KeyCertSign];
    let authority = CertifiedIssuer::self_signed(params, KeyPair::generate_for(&rcgen::PKCS_ECDSA_P256_SHA256)?)?;
    let ca = directory.join(CA);
    std::fs::write(&ca, authority.pem())?;
    let issue = |name: &str, addresses: &[IpAddr]| -> anyhow::Result<Files> {
        let names = addresses.iter().map(ToString::to_string).flat_map(|address| [host_name(&address), address]);
        let mut params = CertificateParams::new(names.collect::<Vec<_>>())?;
        params.distinguished_name.push(DnType::CommonName, name);
        // A member is also a TLS client of its peers.
        params.extended_key_usages = vec![ExtendedKeyUsagePurpose::ServerAuth, ExtendedKeyUsagePurpose::ClientAuth];
        let key = KeyPair::generate_for(&rcgen::PKCS_ECDSA_P256_SHA256)?;
        let (cert_file, key_file) = (directory.join(format!("{name}.crt")), directory.join(format!("{name}.key")));
        std::fs::write(&cert_file, params.signed_by(&key, &authority)?.pem())?;
        std::fs::write(&key_file, key.serialize_pem())?;
        Ok(Files { ca: ca.clone(), cert: cert_file, key: key_file })
    };
    let name = |member| format!("member-{member}");
    let files = (0..).zip(members).map(|(member, addresses): (u32, _)| issue(&name(member), addresses));
    let files = files.collect::<anyhow::Result<Vec<_>>>()?;
    let client = issue(CLIENT, &[])?;
    Ok((files, Credentials::read(&ca, Some((&client.cert, &client.key)))?))
}

impl Files {
    /// Returns etcd's flags for mutual TLS with clients and peers.
    pub fn flags(&self) -> Vec<(&'static str, Option<&Path>)> {
        vec![
            ("--cert-file", Some(&self.cert)),
            ("--key-file", Some(&self.key)),
            ("--trusted-ca-file", Some(&self.ca)),
            ("--client-cert-auth", None),
            ("--peer-cert-file", Some(&self.cert)),
            ("--peer-key-file", Some(&self.key)),
            ("--peer-trusted-ca-file", Some(&self.ca)),
            ("--peer-client-cert-auth", None),
        ]
    }
}
