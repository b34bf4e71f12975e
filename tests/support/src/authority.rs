//! Certificate authorities that issue and revoke certificates for the TLS tests.

use std::path::{Path, PathBuf};

use rcgen::{
    BasicConstraints, CertificateParams, CertificateRevocationListParams, CertifiedIssuer, DnType, IsCa, KeyIdMethod,
    KeyPair, KeyUsagePurpose, RevokedCertParams, SerialNumber, date_time_ymd,
};

/// A self-signed certificate authority.
pub struct Authority(CertifiedIssuer<'static, KeyPair>);

/// A certificate and its private key, both PEM-encoded.
pub struct Leaf {
    pub cert: String,
    pub key: String,
    serial: SerialNumber,
}

impl Authority {
    pub fn new(name: &str) -> Self {
        Self::new_with(name, |_| ())
    }

    /// Like [`Self::new`], but lets `change` modify the CA certificate before it is signed.
    pub fn new_with(name: &str, change: impl FnOnce(&mut CertificateParams)) -> Self {
        let mut params = CertificateParams::default();
        params.distinguished_name.push(DnType::CommonName, name);
        params.is_ca = IsCa::Ca(BasicConstraints::Unconstrained);
        params.key_usages = vec![KeyUsagePurpose::KeyCertSign, KeyUsagePurpose::CrlSign];
        change(&mut params);
        Self(
            CertifiedIssuer::self_signed(params, KeyPair::generate_for(&rcgen::PKCS_ECDSA_P256_SHA256).unwrap())
                .unwrap(),
        )
    }

    pub fn pem(&self) -> String {
        self.0.pem()
    }

    /// Issues a certificate with common name `name` and the given subject alternative names.
    pub fn issue(&self, name: &str, alternatives: &[&str]) -> Leaf {
        self.issue_with(name, alternatives, |_| {})
    }

    /// Like [`Self::issue`], but lets `change` modify the certificate before it is signed.
    pub fn issue_with(&self, name: &str, alternatives: &[&str], change: impl FnOnce(&mut CertificateParams)) -> Leaf {
        let alternatives: Vec<_> = alternatives.iter().map(ToString::to_string).collect();
        let mut params = CertificateParams::new(alternatives).unwrap();
        params.distinguished_name.push(DnType::CommonName, name);
        let key = KeyPair::generate_for(&rcgen::PKCS_ECDSA_P256_SHA256).unwrap();
        // The leading byte keeps the high bit clear, because a serial number must be positive.
        let serial = SerialNumber::from_slice(&[&[1], &key.public_key_raw()[1..9]].concat());
        params.serial_number = Some(serial.clone());
        change(&mut params);
        let cert = params.signed_by(&key, &self.0).unwrap();
        Leaf { cert: cert.pem(), key: key.serialize_pem(), serial }
    }

    /// Issues a certificate that has already expired.
    pub fn issue_expired(&self, name: &str, alternatives: &[&str]) -> Leaf {
        self.issue_with(name, alternatives, |params| params.not_after = date_time_ymd(2020, 1, 1))
    }

    /// Returns a CRL that revokes `leaves`, as PEM and as DER.
    pub fn revoke(&self, leaves: &[&Leaf]) -> (String, Vec<u8>) {
        let revoked = |leaf: &&Leaf| RevokedCertParams {
            serial_number: leaf.serial.clone(),
            revocation_time: date_time_ymd(2024, 1, 1),
            reason_code: None,
            invalidity_date: None,
        };
        let list = CertificateRevocationListParams {
            this_update: date_time_ymd(2024, 1, 1),
            next_update: date_time_ymd(2044, 1, 1),
            crl_number: SerialNumber::from(1),
            issuing_distribution_point: None,
            revoked_certs: leaves.iter().map(revoked).collect(),
            key_identifier_method: KeyIdMethod::Sha256,
        };
        let list = list.signed_by(&self.0).unwrap();
        (list.pem().unwrap(), list.der().to_vec())
    }
}

impl Leaf {
    /// Writes the certificate and then the key, non-atomically, like an operator copying the files.
    pub fn write(&self, directory: &Path, name: &str) -> (PathBuf, PathBuf) {
        let (cert, key) = (directory.join(format!("{name}.crt")), directory.join(format!("{name}.key")));
        std::fs::write(&cert, &self.cert).unwrap();
        std::fs::write(&key, &self.key).unwrap();
        (cert, key)
    }
}
