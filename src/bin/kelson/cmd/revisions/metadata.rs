//! Reads the identity and the owners of a stored Kubernetes object, for `namespace`. Every kind has
//! its `ObjectMeta` in field 1, so this also works for kinds that `readable` has no schema for.

use std::collections::BTreeMap;

use prost::Message;
use serde::Deserialize;

/// The token controller deletes a Secret with this annotation if that account does not exist.
const ACCOUNT_UID: &str = "kubernetes.io/service-account.uid";
const ACCOUNT_NAME: &str = "kubernetes.io/service-account.name";

/// The `runtime.Unknown` message that wraps an object.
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

#[derive(Message, Deserialize)]
#[serde(default, rename_all = "camelCase")]
pub(super) struct Metadata {
    #[prost(string, tag = "5")]
    pub uid: String,
    /// Encoded as in the object.
    #[prost(bytes = "vec", optional, tag = "9")]
    #[serde(deserialize_with = "string_bytes")]
    deletion_timestamp: Option<Vec<u8>>,
    #[prost(btree_map = "string, string", tag = "12")]
    annotations: BTreeMap<String, String>,
    #[prost(message, repeated, tag = "13")]
    owner_references: Vec<Owner>,
}

#[derive(Clone, Message, Deserialize)]
#[serde(default)]
pub(super) struct Owner {
    #[prost(string, tag = "3")]
    pub name: String,
    #[prost(string, tag = "4")]
    pub uid: String,
    #[prost(bool, tag = "6")]
    controller: bool,
}

fn string_bytes<'de, D: serde::Deserializer<'de>>(deserializer: D) -> Result<Option<Vec<u8>>, D::Error> {
    Ok(Option::<String>::deserialize(deserializer)?.map(String::into_bytes))
}

impl Metadata {
    /// Returns `None` unless `value` is an object in protobuf or JSON. The API server may have
    /// encrypted it.
    pub fn of(value: &[u8]) -> Option<Self> {
        match value.strip_prefix(b"k8s\0") {
            Some(envelope) => Envelope::decode(envelope).ok()?.object?.metadata,
            None => serde_json::from_slice::<Object>(value).ok()?.metadata,
        }
    }

    pub fn is_terminating(&self) -> bool {
        self.deletion_timestamp.is_some()
    }

    pub fn has_controller(&self) -> bool {
        self.owner_references.iter().any(|owner| owner.controller)
    }

    /// Returns the objects without which a controller would delete this one.
    pub fn owners(&self) -> Vec<Owner> {
        let account = self.annotations.get(ACCOUNT_NAME).zip(self.annotations.get(ACCOUNT_UID));
        let account = account.map(|(name, uid)| Owner { name: name.clone(), uid: uid.clone(), controller: false });
        self.owner_references.iter().cloned().chain(account).collect()
    }
}
