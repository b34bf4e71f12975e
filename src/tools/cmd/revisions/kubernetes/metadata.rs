//! Reads the identity and the owners of a stored Kubernetes object. Every kind has its
//! `ObjectMeta` in field 1, so this also works for kinds that `readable` has no schema for.

use std::collections::BTreeMap;

use kelson_base::proto::Record;
use kelson_server::readable;
use prost::Message;
use serde::Deserialize;
use serde_json::Value;

use super::encryption;

/// The two resources whose keys do not have the plural of their kind.
pub(crate) const NODES: &[u8] = b"minions/";
pub(crate) const SERVICES: &[u8] = b"services/specs/";

pub(crate) const PROTOBUF_MAGIC: &[u8] = b"k8s\0";
/// The token controller deletes a Secret with this annotation if that account does not exist.
const ACCOUNT_UID: &str = "kubernetes.io/service-account.uid";
const ACCOUNT_NAME: &str = "kubernetes.io/service-account.name";

/// The `runtime.Unknown` message that wraps an object.
#[derive(Message)]
struct Envelope {
    #[prost(message, optional, tag = "1")]
    type_meta: Option<TypeMeta>,
    #[prost(message, optional, tag = "2")]
    object: Option<Object>,
}

#[derive(Message, Deserialize)]
#[serde(rename_all = "camelCase")]
struct TypeMeta {
    #[prost(string, tag = "1")]
    api_version: String,
}

#[derive(Message, Deserialize)]
struct Object {
    #[prost(message, optional, tag = "1")]
    metadata: Option<Metadata>,
}

#[derive(Message, Deserialize)]
#[serde(default, rename_all = "camelCase")]
pub(crate) struct Metadata {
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

#[derive(Clone, PartialEq, Message, Deserialize)]
#[serde(default, rename_all = "camelCase")]
pub(crate) struct Owner {
    #[prost(string, tag = "1")]
    pub kind: String,
    #[prost(string, tag = "5")]
    api_version: String,
    #[prost(string, tag = "3")]
    pub name: String,
    #[prost(string, tag = "4")]
    pub uid: String,
    #[prost(bool, tag = "6")]
    controller: bool,
}

impl Owner {
    /// Returns false if `resource` cannot hold this kind. Only discovery has the exact plural.
    pub(crate) fn may_be_in(&self, resource: &[u8]) -> bool {
        let group = self.api_version.split_once('/').map(|(group, _)| format!("{group}/"));
        let kind = self.kind.to_lowercase();
        let stem = kind.strip_suffix('y').unwrap_or(&kind);
        let plural = resource.rsplit(|byte| *byte == b'/').nth(1).unwrap_or_default();
        match (&group, stem) {
            (None, "node") => resource == NODES,
            (None, "service") => resource == SERVICES,
            (None, "replicationcontroller") => resource == b"controllers/",
            _ => {
                plural.starts_with(stem.as_bytes()) || group.is_some_and(|group| resource.starts_with(group.as_bytes()))
            }
        }
    }
}

/// Returns the fields of an object in JSON, or of a built-in kind in protobuf.
pub(crate) fn tree(value: &[u8]) -> Option<Value> {
    serde_json::from_slice(value).ok().or_else(|| readable::decode(value)).map(Value::Object)
}

/// Returns true if `value` is an object whose fields cannot be read: encrypted, in CBOR or in YAML.
pub(crate) fn is_opaque(value: &[u8]) -> bool {
    let is_yaml = || str::from_utf8(value).is_ok_and(|text| text.contains("\nkind: ")) && Metadata::of(value).is_none();
    value.starts_with(encryption::MAGIC) || value.starts_with(readable::CBOR_MAGIC) || is_yaml()
}

/// Returns the API version of an object in protobuf or JSON, without its group.
pub(crate) fn version(value: &[u8]) -> Option<String> {
    let TypeMeta { api_version } = match value.strip_prefix(PROTOBUF_MAGIC) {
        Some(envelope) => Envelope::decode(envelope).ok()?.type_meta?,
        None => serde_json::from_slice(value).ok()?,
    };
    Some(api_version.split_once('/')?.1.to_owned())
}

fn string_bytes<'de, D: serde::Deserializer<'de>>(deserializer: D) -> Result<Option<Vec<u8>>, D::Error> {
    Ok(Option::<String>::deserialize(deserializer)?.map(String::into_bytes))
}

impl Metadata {
    /// Returns `None` unless `value` is an object in protobuf or JSON. The API server may have
    /// encrypted it.
    pub(crate) fn of(value: &[u8]) -> Option<Self> {
        match value.strip_prefix(PROTOBUF_MAGIC) {
            Some(envelope) => Envelope::decode(envelope).ok()?.object?.metadata,
            None => serde_json::from_slice::<Object>(value).ok()?.metadata,
        }
    }

    pub(crate) fn is_terminating(&self) -> bool {
        self.deletion_timestamp.is_some()
    }

    pub(crate) fn is_terminating_value(value: &[u8]) -> bool {
        Self::of(value).is_some_and(|metadata| metadata.is_terminating())
    }

    /// Returns true if `record` may have a `deletionTimestamp` that cannot be read. The first version
    /// of an object has none.
    pub(crate) fn may_hide_termination(record: &Record) -> bool {
        let value = record.value();
        record.version() > 1 && (value.starts_with(encryption::MAGIC) || value.starts_with(readable::CBOR_MAGIC))
    }

    pub(crate) fn has_controller(&self) -> bool {
        self.owner_references.iter().any(|owner| owner.controller)
    }

    pub(crate) fn owners(&self) -> Vec<Owner> {
        self.owner_references.clone()
    }

    /// Returns the service account of a token.
    pub(crate) fn account(&self) -> Option<Owner> {
        let (name, uid) = (self.annotations.get(ACCOUNT_NAME)?.clone(), self.annotations.get(ACCOUNT_UID)?.clone());
        Some(Owner { kind: "ServiceAccount".to_owned(), name, uid, ..Owner::default() })
    }
}
