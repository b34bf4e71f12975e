//! The certificate extensions that Go recognizes (RFC 5280, section 4.2), parsed for `certificate`.

use std::collections::BTreeSet;

use super::alt_names::AltNames;
use super::constraints::NameConstraints;
use super::der::{INTEGER, OCTET_STRING, OID, Reader, constructed, primitive};
use super::syntax::URI;

const ANY_USAGE: &[u8] = b"\x55\x1d\x25\x00";
const SERVER_AUTH: &[u8] = b"\x2b\x06\x01\x05\x05\x07\x03\x01";
const CLIENT_AUTH: &[u8] = b"\x2b\x06\x01\x05\x05\x07\x03\x02";
const AUTHORITY_INFO_ACCESS: &[u8] = b"\x2b\x06\x01\x05\x05\x07\x01\x01";
/// The keyCertSign bit in the first byte of keyUsage.
const KEY_CERT_SIGN: u8 = 0x04;

/// The role in which a chain is presented.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Usage {
    Client,
    Server,
}

/// The extensions of one certificate. The default stands for no extensions. OIDs stay encoded.
#[derive(Debug, Default)]
pub struct Extensions {
    /// `None` without basicConstraints.
    pub is_ca: Option<bool>,
    /// The number of intermediates allowed below this CA.
    pub path_length: Option<usize>,
    /// Set if keyUsage lists usages, but not keyCertSign.
    pub forbids_cert_sign: bool,
    extended_usages: Vec<Vec<u8>>,
    pub alt_names: AltNames,
    pub name_constraints: Option<NameConstraints>,
    pub subject_key_id: Vec<u8>,
    pub authority_key_id: Vec<u8>,
    pub policies: BTreeSet<Vec<u8>>,
    /// Pairs of the issuer's policy and the subject's.
    pub policy_mappings: Vec<(Vec<u8>, Vec<u8>)>,
    pub require_explicit_policy: Option<usize>,
    pub inhibit_policy_mapping: Option<usize>,
    pub inhibit_any_policy: Option<usize>,
    /// Set if a critical extension is not evaluated. No path may contain such a certificate.
    pub has_unhandled_critical: bool,
}

impl Extensions {
    /// Parses the contents of the Extensions sequence.
    ///
    /// # Errors
    /// The extension that is malformed, repeated or wrongly marked critical.
    pub fn parse(mut list: Reader<'_>) -> Result<Self, String> {
        let (mut extensions, mut seen) = (Self::default(), BTreeSet::new());
        while !list.is_empty() {
            let fields =
                list.sequence().and_then(|mut item| Some((item.oid()?, item.flag()?, item.read(OCTET_STRING)?)));
            let (oid, is_critical, value) = fields.ok_or("malformed extension")?;
            if !seen.insert(oid) {
                return Err("certificate contains a duplicate extension".into());
            }
            extensions.add(oid, is_critical, value)?;
        }
        Ok(extensions)
    }

    /// Returns true if extendedKeyUsage is absent or includes `usage`.
    pub fn allows(&self, usage: Usage) -> bool {
        let wanted = match usage {
            Usage::Client => CLIENT_AUTH,
            Usage::Server => SERVER_AUTH,
        };
        self.extended_usages.is_empty() || self.extended_usages.iter().any(|oid| oid == wanted || oid == ANY_USAGE)
    }

    fn add(&mut self, oid: &[u8], is_critical: bool, value: Reader<'_>) -> Result<(), String> {
        // 0x55 0x1d is id-ce, 2.5.29.
        let (name, parsed) = match oid {
            [0x55, 0x1d, 14 | 35] | AUTHORITY_INFO_ACCESS if is_critical => {
                return Err("key identifier or authority info access incorrectly marked critical".into());
            }
            [0x55, 0x1d, 14] => ("subjectKeyIdentifier", self.read_subject_key_id(value)),
            [0x55, 0x1d, 15] => ("keyUsage", self.read_key_usage(value)),
            [0x55, 0x1d, 17] => ("subjectAltName", self.read_alt_names(value, is_critical)),
            [0x55, 0x1d, 19] => ("basicConstraints", self.read_basic_constraints(value)),
            [0x55, 0x1d, 30] => ("nameConstraints", self.read_name_constraints(value, is_critical)),
            [0x55, 0x1d, 31] => ("cRLDistributionPoints", check_distribution_points(value)),
            [0x55, 0x1d, 32] => ("certificatePolicies", self.read_policies(value)),
            [0x55, 0x1d, 33] => ("policyMappings", self.read_policy_mappings(value)),
            [0x55, 0x1d, 35] => ("authorityKeyIdentifier", self.read_authority_key_id(value)),
            [0x55, 0x1d, 36] => ("policyConstraints", self.read_policy_constraints(value)),
            [0x55, 0x1d, 37] => ("extendedKeyUsage", self.read_extended_usages(value)),
            [0x55, 0x1d, 54] => ("inhibitAnyPolicy", self.read_inhibit_any_policy(value)),
            AUTHORITY_INFO_ACCESS => ("authorityInfoAccess", check_info_access(value)),
            _ => {
                self.has_unhandled_critical |= is_critical;
                return Ok(());
            }
        };
        parsed.ok_or_else(|| format!("malformed {name} extension"))
    }

    fn read_subject_key_id(&mut self, mut value: Reader<'_>) -> Option<()> {
        self.subject_key_id = value.read(OCTET_STRING)?.0.to_vec();
        Some(())
    }

    fn read_authority_key_id(&mut self, mut value: Reader<'_>) -> Option<()> {
        self.authority_key_id = value.sequence()?.optional(primitive(0))?.unwrap_or_default().0.to_vec();
        Some(())
    }

    fn read_key_usage(&mut self, mut value: Reader<'_>) -> Option<()> {
        let (bits, _) = value.bits()?;
        // Only the first nine bits are defined.
        let lists_usages = matches!(bits, [1..=0xff, ..] | [_, 0x80..=0xff, ..]);
        self.forbids_cert_sign = lists_usages && bits[0] & KEY_CERT_SIGN == 0;
        Some(())
    }

    fn read_extended_usages(&mut self, mut value: Reader<'_>) -> Option<()> {
        value.sequence()?.each(|list| list.oid().map(|oid| self.extended_usages.push(oid.to_vec())))
    }

    fn read_alt_names(&mut self, value: Reader<'_>, is_critical: bool) -> Option<()> {
        self.alt_names = AltNames::parse(value)?;
        self.has_unhandled_critical |= is_critical && self.alt_names.count() == 0;
        Some(())
    }

    fn read_basic_constraints(&mut self, mut value: Reader<'_>) -> Option<()> {
        let mut fields = value.sequence()?;
        self.is_ca = Some(fields.flag()?);
        if fields.is_at(INTEGER) {
            self.path_length = Some(fields.integer(INTEGER)?.try_into().ok()?);
        }
        Some(())
    }

    fn read_name_constraints(&mut self, value: Reader<'_>, is_critical: bool) -> Option<()> {
        let constraints = self.name_constraints.insert(NameConstraints::parse(value)?);
        self.has_unhandled_critical |= is_critical && constraints.has_other_types();
        Some(())
    }

    fn read_policies(&mut self, mut value: Reader<'_>) -> Option<()> {
        value.sequence()?.each(|list| self.policies.insert(list.sequence()?.large_oid()?.to_vec()).then_some(()))
    }

    fn read_policy_mappings(&mut self, mut value: Reader<'_>) -> Option<()> {
        value.sequence()?.each(|list| {
            let mut pair = list.sequence()?;
            self.policy_mappings.push((pair.read(OID)?.0.to_vec(), pair.read(OID)?.0.to_vec()));
            Some(())
        })
    }

    /// Go ignores negative counts, here and in inhibitAnyPolicy.
    fn read_policy_constraints(&mut self, mut value: Reader<'_>) -> Option<()> {
        let mut fields = value.sequence()?;
        if fields.is_at(primitive(0)) {
            self.require_explicit_policy = fields.integer(primitive(0))?.try_into().ok();
        }
        if fields.is_at(primitive(1)) {
            self.inhibit_policy_mapping = fields.integer(primitive(1))?.try_into().ok();
        }
        Some(())
    }

    fn read_inhibit_any_policy(&mut self, mut value: Reader<'_>) -> Option<()> {
        self.inhibit_any_policy = value.integer(INTEGER)?.try_into().ok();
        Some(())
    }
}

/// Checks syntax only. Like etcd, kelson never fetches a URL from a certificate.
fn check_distribution_points(mut value: Reader<'_>) -> Option<()> {
    value.sequence()?.each(|list| {
        if let Some(mut point) = list.sequence()?.optional(constructed(0))? {
            let mut names = point.read(constructed(0))?;
            while names.optional(URI)?.is_some() {}
        }
        Some(())
    })
}

fn check_info_access(mut value: Reader<'_>) -> Option<()> {
    value.sequence()?.each(|list| {
        let mut description = list.sequence()?;
        description.oid()?;
        description.optional(URI).map(drop)
    })
}
