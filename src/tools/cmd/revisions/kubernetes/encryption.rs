//! Checks that the API server can still decrypt a value. One value that it cannot read fails every
//! list of its resource.
//!
//! The API server's `EncryptionConfiguration` is not in the store. It is set per resource, so the
//! evidence for a key is a current object of the same resource that uses it.

use prost::Message;

/// An encrypted value continues with `PROVIDER:VERSION:NAME:`.
pub(crate) const MAGIC: &[u8] = b"k8s:enc:";
/// The provider that reads unencrypted values.
pub(crate) const IDENTITY: &str = "identity";

/// The `EncryptedObject` message of KMS v2, in which one provider has many keys.
#[derive(Message)]
struct KmsEnvelope {
    #[prost(string, tag = "2")]
    key_id: String,
}

/// Returns the name of the key of a value, such as `aescbc:v1:key1` or `kms:v2:PROVIDER:KEY_ID`.
pub(crate) fn key_name(value: &[u8]) -> String {
    let Some(rest) = value.strip_prefix(MAGIC) else { return IDENTITY.to_owned() };
    let mut parts = rest.splitn(4, |byte| *byte == b':');
    let name = parts.by_ref().take(3).map(String::from_utf8_lossy).collect::<Vec<_>>().join(":");
    match parts.next().filter(|_| name.starts_with("kms:v2:")).map(KmsEnvelope::decode) {
        Some(Ok(envelope)) => format!("{name}:{}", envelope.key_id),
        _ => name,
    }
}
