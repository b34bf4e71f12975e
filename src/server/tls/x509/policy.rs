//! Certificate policy processing (RFC 5280, sections 6.1.3 to 6.1.5) for `path`.
//!
//! etcd accepts any policy, so the verdict depends only on whether the valid policy tree is empty.
//! It is enough to track the policies that the tree's deepest level expects.

use std::collections::BTreeSet;

use super::certificate::Certificate;

const ANY_POLICY: &[u8] = b"\x55\x1d\x20\x00";

/// Returns true if a path, given leaf first, satisfies its policy constraints. As in the RFC and in
/// Go, the trust anchor's policy extensions do not count.
pub(crate) fn is_satisfied(path: &[&Certificate]) -> bool {
    let [leaf, intermediates @ .., _anchor] = path else { return true };
    let mut expected = BTreeSet::from([ANY_POLICY]);
    // Each counter is the number of certificates that may follow before its restriction applies.
    let [mut explicit_policy, mut policy_mapping, mut any_policy] = [path.len(); 3];
    // Go stops checking mappings after the first certificate without policies.
    let mut all_have_policies = true;
    for certificate in intermediates.iter().rev() {
        let extensions = &certificate.extensions;
        let is_self_issued = certificate.issuer == certificate.subject;
        all_have_policies &= !extensions.policies.is_empty();
        let valid = valid_policies(&expected, certificate, any_policy > 0 || is_self_issued);
        let mapped = extensions.policy_mappings.iter().map(|(from, _)| from.as_slice()).collect();
        expected = &valid - &mapped;
        if policy_mapping > 0 && all_have_policies {
            for (from, to) in &extensions.policy_mappings {
                if from == ANY_POLICY || to == ANY_POLICY {
                    return false;
                }
                if valid.contains(from.as_slice()) || valid.contains(ANY_POLICY) {
                    expected.insert(to);
                }
            }
        }
        for (counter, limit) in [
            (&mut explicit_policy, extensions.require_explicit_policy),
            (&mut policy_mapping, extensions.inhibit_policy_mapping),
            (&mut any_policy, extensions.inhibit_any_policy),
        ] {
            *counter = counter.saturating_sub(usize::from(!is_self_issued)).min(limit.unwrap_or(usize::MAX));
        }
    }
    let needs_policy = explicit_policy <= 1 || leaf.extensions.require_explicit_policy == Some(0);
    !needs_policy || !valid_policies(&expected, leaf, any_policy > 0).is_empty()
}

/// The policies of the tree's next level (section 6.1.3, step d).
fn valid_policies<'a>(
    expected: &BTreeSet<&'a [u8]>,
    certificate: &'a Certificate,
    allows_any: bool,
) -> BTreeSet<&'a [u8]> {
    let mut valid = BTreeSet::new();
    for policy in &certificate.extensions.policies {
        match policy.as_slice() {
            ANY_POLICY if allows_any => valid.extend(expected),
            ANY_POLICY => {}
            policy => valid.extend((expected.contains(policy) || expected.contains(ANY_POLICY)).then_some(policy)),
        }
    }
    valid
}
