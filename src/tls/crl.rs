//! Serial numbers of revoked certificates, from the file of `--client-crl-file` or
//! `--peer-crl-file`.

use std::collections::HashSet;

use rustls::pki_types::CertificateRevocationListDer;
use rustls::pki_types::pem::PemObject;

use super::x509::Certificate;
use super::x509::der::{GENERALIZED_TIME, INTEGER, Reader, SEQUENCE, UTC_TIME, constructed};

/// Revoked serial numbers. As in etcd, the CRL's issuer, signature and dates are not checked.
#[derive(Debug, Default)]
pub struct RevocationList {
    /// Big-endian, without leading zeros.
    serials: HashSet<Vec<u8>>,
}

impl RevocationList {
    /// Parses one CRL in DER, as etcd does, or several in PEM.
    pub fn parse(bytes: &[u8]) -> Result<Self, String> {
        let invalid = || "is not a certificate revocation list; expected DER, or PEM with BEGIN X509 CRL".to_owned();
        // A malformed PEM block is an error here, because skipping it would admit revoked clients.
        let lists: Vec<CertificateRevocationListDer<'_>> = match Reader(bytes).is_at(SEQUENCE) {
            true => vec![bytes.into()],
            false => {
                let text = crate::config::text::decode_lines(bytes);
                CertificateRevocationListDer::pem_slice_iter(text.as_bytes())
                    .collect::<Result<_, _>>()
                    .map_err(|_| invalid())?
            }
        };
        let mut revoked = Self::default();
        let is_valid = !lists.is_empty() && lists.iter().all(|list| revoked.add(list).is_some());
        if is_valid { Ok(revoked) } else { Err(invalid()) }
    }

    /// Adds the entries of a CertificateList (RFC 5280, section 5.1).
    fn add(&mut self, der: &[u8]) -> Option<()> {
        let mut list = Reader(der).sequence()?;
        let (mut fields, _algorithm, _signature) = (list.sequence()?, list.algorithm()?, list.bits()?);
        let (_version, _algorithm, _issuer) = (fields.optional(INTEGER)?, fields.algorithm()?, fields.sequence()?);
        let _this_update = fields.time()?;
        if fields.is_at(UTC_TIME) || fields.is_at(GENERALIZED_TIME) {
            let _next_update = fields.time()?;
        }
        fields.optional(SEQUENCE)?.unwrap_or_default().each(|entries| {
            self.serials.insert(magnitude(entries.sequence()?.read(INTEGER)?.0));
            Some(())
        })?;
        let _extensions = fields.optional(constructed(0))?;
        fields.is_empty().then_some(())
    }

    /// Returns true if the certificate's serial number is listed.
    pub fn contains(&self, certificate: &Certificate) -> bool {
        self.serials.contains(&certificate.serial)
    }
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
