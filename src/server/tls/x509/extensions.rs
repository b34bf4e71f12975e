//! The certificate extensions that Go recognizes (RFC 5280, section 4.2), parsed for `certificate`.

use std::collections::{BTreeSet, HashSet};

use asn1::{BitString, ObjectIdentifier, oid};

use super::alt_names::AltNames;
use super::constraints::NameConstraints;
use super::schema::{
    AccessDescription, AuthorityKeyIdentifier, BasicConstraints, DistributionPoint, Extension, Oid, PolicyConstraints,
    PolicyInformation, PolicyMapping, decode, decode_list,
};

const SUBJECT_KEY_ID: ObjectIdentifier = oid!(2, 5, 29, 14);
const KEY_USAGE: ObjectIdentifier = oid!(2, 5, 29, 15);
const ALT_NAMES: ObjectIdentifier = oid!(2, 5, 29, 17);
const BASIC_CONSTRAINTS: ObjectIdentifier = oid!(2, 5, 29, 19);
const NAME_CONSTRAINTS: ObjectIdentifier = oid!(2, 5, 29, 30);
const DISTRIBUTION_POINTS: ObjectIdentifier = oid!(2, 5, 29, 31);
const POLICIES: ObjectIdentifier = oid!(2, 5, 29, 32);
const POLICY_MAPPINGS: ObjectIdentifier = oid!(2, 5, 29, 33);
const AUTHORITY_KEY_ID: ObjectIdentifier = oid!(2, 5, 29, 35);
const POLICY_CONSTRAINTS: ObjectIdentifier = oid!(2, 5, 29, 36);
const EXTENDED_USAGES: ObjectIdentifier = oid!(2, 5, 29, 37);
const INHIBIT_ANY_POLICY: ObjectIdentifier = oid!(2, 5, 29, 54);
const AUTHORITY_INFO_ACCESS: ObjectIdentifier = oid!(1, 3, 6, 1, 5, 5, 7, 1, 1);

const ANY_USAGE: ObjectIdentifier = oid!(2, 5, 29, 37, 0);
const SERVER_AUTH: ObjectIdentifier = oid!(1, 3, 6, 1, 5, 5, 7, 3, 1);
const CLIENT_AUTH: ObjectIdentifier = oid!(1, 3, 6, 1, 5, 5, 7, 3, 2);
/// The number of bits that keyUsage defines, and the position of keyCertSign among them.
const KEY_USAGE_BITS: usize = 9;
const KEY_CERT_SIGN: usize = 5;

/// The role in which a chain is presented.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Usage {
    Client,
    Server,
}

/// The extensions of one certificate. The default stands for no extensions. Policies stay encoded.
#[derive(Debug, Default)]
pub(crate) struct Extensions {
    /// `None` without basicConstraints.
    pub(crate) is_ca: Option<bool>,
    /// The number of intermediates allowed below this CA.
    pub(crate) path_length: Option<usize>,
    /// Set if keyUsage lists usages, but not keyCertSign.
    pub(crate) forbids_cert_sign: bool,
    extended_usages: Vec<ObjectIdentifier>,
    pub(crate) alt_names: AltNames,
    pub(crate) name_constraints: Option<NameConstraints>,
    pub(crate) subject_key_id: Vec<u8>,
    pub(crate) authority_key_id: Vec<u8>,
    pub policies: BTreeSet<Vec<u8>>,
    /// Pairs of the issuer's policy and the subject's.
    pub(crate) policy_mappings: Vec<(Vec<u8>, Vec<u8>)>,
    pub(crate) require_explicit_policy: Option<usize>,
    pub(crate) inhibit_policy_mapping: Option<usize>,
    pub(crate) inhibit_any_policy: Option<usize>,
    /// Set if a critical extension is not evaluated. No path may contain such a certificate.
    pub(crate) has_unhandled_critical: bool,
}

impl Extensions {
    /// Parses the values of a certificate's extensions.
    ///
    /// # Errors
    /// The extension that is malformed, repeated or wrongly marked critical.
    pub(crate) fn parse<'a>(list: impl Iterator<Item = Extension<'a>>) -> Result<Self, String> {
        let (mut extensions, mut seen) = (Self::default(), HashSet::new());
        for Extension { id: Oid(id), is_critical, value } in list {
            if !seen.insert(id.clone()) {
                return Err("certificate contains a duplicate extension".into());
            }
            extensions.add(&id, is_critical.unwrap_or(false), value)?;
        }
        Ok(extensions)
    }

    /// Returns true if extendedKeyUsage is absent or includes `usage`.
    pub(crate) fn allows(&self, usage: Usage) -> bool {
        let wanted = match usage {
            Usage::Client => CLIENT_AUTH,
            Usage::Server => SERVER_AUTH,
        };
        self.extended_usages.is_empty() || self.extended_usages.iter().any(|id| *id == wanted || *id == ANY_USAGE)
    }

    fn add(&mut self, id: &ObjectIdentifier, is_critical: bool, value: &[u8]) -> Result<(), String> {
        let (name, parsed) = match *id {
            SUBJECT_KEY_ID | AUTHORITY_KEY_ID | AUTHORITY_INFO_ACCESS if is_critical => {
                return Err("key identifier or authority info access incorrectly marked critical".into());
            }
            SUBJECT_KEY_ID => ("subjectKeyIdentifier", self.read_subject_key_id(value)),
            KEY_USAGE => ("keyUsage", self.read_key_usage(value)),
            ALT_NAMES => ("subjectAltName", self.read_alt_names(value, is_critical)),
            BASIC_CONSTRAINTS => ("basicConstraints", self.read_basic_constraints(value)),
            NAME_CONSTRAINTS => ("nameConstraints", self.read_name_constraints(value, is_critical)),
            POLICIES => ("certificatePolicies", self.read_policies(value)),
            POLICY_MAPPINGS => ("policyMappings", self.read_policy_mappings(value)),
            AUTHORITY_KEY_ID => ("authorityKeyIdentifier", self.read_authority_key_id(value)),
            POLICY_CONSTRAINTS => ("policyConstraints", self.read_policy_constraints(value)),
            EXTENDED_USAGES => ("extendedKeyUsage", self.read_extended_usages(value)),
            INHIBIT_ANY_POLICY => ("inhibitAnyPolicy", self.read_inhibit_any_policy(value)),
            // Only the syntax of these two counts. Like etcd, kelson never fetches a URL from a certificate.
            DISTRIBUTION_POINTS => ("cRLDistributionPoints", decode_list::<DistributionPoint<'_>>(value).map(drop)),
            AUTHORITY_INFO_ACCESS => ("authorityInfoAccess", decode_list::<AccessDescription<'_>>(value).map(drop)),
            _ => {
                self.has_unhandled_critical |= is_critical;
                return Ok(());
            }
        };
        parsed.ok_or_else(|| format!("malformed {name} extension"))
    }

    fn read_subject_key_id(&mut self, value: &[u8]) -> Option<()> {
        self.subject_key_id = decode::<&[u8]>(value)?.to_vec();
        Some(())
    }

    fn read_authority_key_id(&mut self, value: &[u8]) -> Option<()> {
        self.authority_key_id = decode::<AuthorityKeyIdentifier<'_>>(value)?.key_id.unwrap_or_default().to_vec();
        Some(())
    }

    fn read_key_usage(&mut self, value: &[u8]) -> Option<()> {
        let bits: BitString<'_> = decode(value)?;
        let lists_usages = (0..KEY_USAGE_BITS).any(|bit| bits.has_bit_set(bit));
        self.forbids_cert_sign = lists_usages && !bits.has_bit_set(KEY_CERT_SIGN);
        Some(())
    }

    fn read_extended_usages(&mut self, value: &[u8]) -> Option<()> {
        self.extended_usages = decode_list(value)?.map(|Oid(id)| id).collect();
        Some(())
    }

    fn read_alt_names(&mut self, value: &[u8], is_critical: bool) -> Option<()> {
        self.alt_names = AltNames::parse(value)?;
        self.has_unhandled_critical |= is_critical && self.alt_names.count() == 0;
        Some(())
    }

    fn read_basic_constraints(&mut self, value: &[u8]) -> Option<()> {
        let BasicConstraints { is_ca, path_length } = decode(value)?;
        self.is_ca = Some(is_ca.unwrap_or(false));
        self.path_length = path_length.map(usize::try_from).transpose().ok()?;
        Some(())
    }

    fn read_name_constraints(&mut self, value: &[u8], is_critical: bool) -> Option<()> {
        let constraints = self.name_constraints.insert(NameConstraints::parse(value)?);
        self.has_unhandled_critical |= is_critical && constraints.has_other_types();
        Some(())
    }

    fn read_policies(&mut self, value: &[u8]) -> Option<()> {
        let mut listed = decode_list::<PolicyInformation<'_>>(value)?;
        let are_distinct = listed.all(|information| self.policies.insert(information.policy.as_der().to_vec()));
        are_distinct.then_some(())
    }

    fn read_policy_mappings(&mut self, value: &[u8]) -> Option<()> {
        for PolicyMapping { issuer_policy, subject_policy } in decode_list(value)? {
            self.policy_mappings.push((issuer_policy.as_der().to_vec(), subject_policy.as_der().to_vec()));
        }
        Some(())
    }

    /// Go ignores negative counts, here and in inhibitAnyPolicy.
    fn read_policy_constraints(&mut self, value: &[u8]) -> Option<()> {
        let constraints: PolicyConstraints = decode(value)?;
        self.require_explicit_policy = constraints.require_explicit_policy.and_then(|count| count.try_into().ok());
        self.inhibit_policy_mapping = constraints.inhibit_policy_mapping.and_then(|count| count.try_into().ok());
        Some(())
    }

    fn read_inhibit_any_policy(&mut self, value: &[u8]) -> Option<()> {
        self.inhibit_any_policy = decode::<i64>(value)?.try_into().ok();
        Some(())
    }
}
