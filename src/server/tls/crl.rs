//! Serial numbers of revoked certificates, from the file of `--client-crl-file` or
//! `--peer-crl-file`.

use std::collections::HashSet;

use kelson_base::config::text::decode_lines;
use rustls::pki_types::CertificateRevocationListDer;
use rustls::pki_types::pem::PemObject;

use super::x509::Certificate;
use super::x509::schema::{Signed, TbsCertList, decode, first_value};

/// Revoked serial numbers. As in etcd, the CRL's issuer, signature and dates are not checked.
#[derive(Debug, Default)]
pub(crate) struct RevocationList {
    /// Big-endian, without leading zeros.
    serials: HashSet<Vec<u8>>,
}

impl RevocationList {
    /// Parses one CRL in DER, as etcd does, or several in PEM.
    pub(crate) fn parse(bytes: &[u8]) -> Result<Self, String> {
        let serials = der_serials(bytes).or_else(|| pem_serials(bytes));
        let serials =
            serials.ok_or("is not a certificate revocation list; expected DER, or PEM with BEGIN X509 CRL")?;
        Ok(Self { serials })
    }

    /// Returns true if the certificate's serial number is listed.
    pub(crate) fn contains(&self, certificate: &Certificate) -> bool {
        self.serials.contains(&certificate.serial)
    }
}

fn der_serials(der: &[u8]) -> Option<HashSet<Vec<u8>>> {
    let signed: Signed<'_> = decode(first_value(der)?)?;
    let list: TbsCertList<'_> = decode(signed.contents.full_data())?;
    Some(list.revoked.into_iter().flatten().map(|entry| magnitude(entry.serial.as_bytes())).collect())
}

fn pem_serials(file: &[u8]) -> Option<HashSet<Vec<u8>>> {
    let text = decode_lines(file);
    let mut lists = CertificateRevocationListDer::pem_slice_iter(text.as_bytes()).peekable();
    lists.peek()?;
    let mut serials = HashSet::new();
    for list in lists {
        // A malformed PEM block is an error here, because skipping it would admit revoked clients.
        serials.extend(der_serials(&list.ok()?)?);
    }
    Some(serials)
}

/// The absolute value of an integer in two's complement, which is what etcd compares.
fn magnitude(integer: &[u8]) -> Vec<u8> {
    let mut bytes = integer.to_vec();
    if matches!(integer, [0x80..=0xff, ..]) {
        let mut carry = true;
        for byte in bytes.iter_mut().rev() {
            (*byte, carry) = (!*byte).overflowing_add(carry.into());
        }
    }
    bytes.into_iter().skip_while(|byte| *byte == 0).collect()
}
