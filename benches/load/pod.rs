//! Generates the values of `--pod-like`, which compress like Kubernetes Pods.
//!
//! A value is a sequence of field names and hexadecimal IDs. All values share the names. Most IDs
//! depend only on the key, like a Pod's spec. The rest change with every put, like its status.

use super::random::Random;

const FIELDS: &str = "metadata.ownerReferences.uid metadata.labels.pod-template-hash \
    metadata.annotations.checksum/config metadata.managedFields.fieldsV1 spec.containers.image \
    spec.containers.env.valueFrom.secretKeyRef spec.containers.volumeMounts.mountPath \
    spec.containers.resources.requests spec.containers.readinessProbe \
    spec.volumes.projected.sources.configMap spec.tolerations.key \
    spec.affinity.podAntiAffinity.topologyKey status.conditions.lastTransitionTime \
    status.containerStatuses.containerID status.containerStatuses.imageID status.podIPs.ip";
/// With the lengths of `FIELDS`, this makes zstd level 1 compress one value of 12 KB to 0.29.
const ID_DIGITS: usize = 16;
/// One in this many IDs changes with every put.
const CHANGING_ONE_IN: usize = 4;

/// Overwrites `value` with a new version of the key with index `key`.
pub fn write(mut value: &mut [u8], key: u64, changing: &mut Random) {
    let fields: Vec<&str> = FIELDS.split(' ').collect();
    // The complement keeps a key's sequence apart from those of the clients, whose seeds are small.
    let (mut shared, mut stable) = (Random::new(0), Random::new(!key));
    let mut ids = 0;
    while !value.is_empty() {
        ids += 1;
        let id = if ids % CHANGING_ONE_IN == 0 { changing.next() } else { stable.next() };
        let digits: [u8; ID_DIGITS] = std::array::from_fn(|at| b"0123456789abcdef"[(id >> (4 * at)) as usize & 15]);
        for part in [fields[shared.below(fields.len() as u64) as usize].as_bytes(), &digits] {
            let (head, rest) = value.split_at_mut(part.len().min(value.len()));
            head.copy_from_slice(&part[..head.len()]);
            value = rest;
        }
    }
}
