//! Reads two facts from the `ObjectMeta` of a stored Kubernetes object, without decoding the rest.
//! It works for every kind, in protobuf and in JSON.

use prost::Message;
use serde::{Deserialize, Deserializer};
use time::OffsetDateTime;
use time::format_description::well_known::Rfc3339;

use super::protobuf::MAGIC;

/// apimachinery's `runtime.Unknown`.
#[derive(Message)]
struct Envelope {
    #[prost(message, optional, tag = "2")]
    object: Option<Object>,
}

#[derive(Message, Deserialize)]
struct Object {
    #[prost(message, optional, tag = "1")]
    metadata: Option<Metadata>,
}

/// A part of `ObjectMeta`.
#[derive(Message, Deserialize)]
#[serde(default, rename_all = "camelCase")]
pub(crate) struct Metadata {
    #[prost(message, optional, tag = "9")]
    deletion_timestamp: Option<Time>,
    #[prost(message, repeated, tag = "17")]
    managed_fields: Vec<ManagedFields>,
}

#[derive(Message, Deserialize)]
#[serde(default)]
struct ManagedFields {
    #[prost(string, tag = "1")]
    manager: String,
    #[prost(message, optional, tag = "4")]
    time: Option<Time>,
}

#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Message)]
struct Time {
    #[prost(int64, tag = "1")]
    seconds: i64,
}

impl<'de> Deserialize<'de> for Time {
    fn deserialize<D: Deserializer<'de>>(deserializer: D) -> Result<Self, D::Error> {
        let time = OffsetDateTime::parse(&String::deserialize(deserializer)?, &Rfc3339);
        Ok(Self { seconds: time.map_err(serde::de::Error::custom)?.unix_timestamp() })
    }
}

impl Metadata {
    /// Returns `None` unless `value` is an object in protobuf or JSON.
    pub(crate) fn of(value: &[u8]) -> Option<Self> {
        match value.strip_prefix(MAGIC) {
            Some(envelope) => Envelope::decode(envelope).ok()?.object?.metadata,
            None => serde_json::from_slice::<Object>(value).ok()?.metadata,
        }
    }

    /// Returns true if the object's deletion has begun.
    pub(crate) fn is_terminating(&self) -> bool {
        self.deletion_timestamp.is_some()
    }

    /// Returns the manager that changed a field last. The API server records whole seconds.
    pub(crate) fn last_manager(self) -> Option<String> {
        Some(self.managed_fields.into_iter().max_by_key(|fields| fields.time)?.manager)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn both_encodings_give_the_last_manager_and_the_deletion() {
        let json = br#"{"metadata":{"deletionTimestamp":null,"managedFields":[
            {"manager":"new","time":"2027-01-02T00:00:00Z"},{"manager":"old","time":"2027-01-01T00:00:00Z"}]}}"#;
        let metadata = Metadata::of(json).unwrap();
        assert_eq!((metadata.is_terminating(), metadata.last_manager()), (false, Some("new".into())));
        // A deletion at second 5, and the managers `b` at second 2 and `a` at second 1.
        let protobuf = b"k8s\0\x12\x1a\x0a\x18\x4a\x02\x08\x05\x8a\x01\x07\x0a\x01b\x22\x02\x08\x02\x8a\x01\x07\x0a\x01a\x22\x02\x08\x01";
        let metadata = Metadata::of(protobuf).unwrap();
        assert_eq!((metadata.is_terminating(), metadata.last_manager()), (true, Some("b".into())));
        assert!([&b"k8s:enc:aescbc:v1"[..], b"{}", b"k8s\0\xff"].iter().all(|value| Metadata::of(value).is_none()));
    }
}
