//! Lists what a run did not exercise, for its report. The fields come from the protobuf
//! descriptors, so a field that no workload knows is listed too.

use std::collections::{BTreeMap, BTreeSet};

use prost::Message;
use prost::encoding::{WireType, decode_key, decode_varint};
use prost_types::{DescriptorProto, FileDescriptorSet};
use serde::{Deserialize, Serialize};

use crate::api::{self, errors};
use crate::client::{call, create_of};
use crate::history::files::History;
use crate::history::op::{Outcome, Request};
use crate::nemesis::schedule::Kind;
use crate::proto::{DESCRIPTORS, etcdserverpb as pb};
use crate::run_dir::RunDir;

/// A request follows a fault if a targeted member serves it within this time of the healing.
const AFTER_FAULT_NANOS: u64 = 5_000_000_000;

/// The parts of the API that no served request of a history exercised.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
pub struct Gaps {
    /// The RPCs, options and fields that the server does not implement.
    #[serde(default)]
    pub lacks: BTreeSet<String>,
    /// RPCs, such as `KV/Put`.
    pub methods: BTreeSet<String>,
    /// Request fields that always had their default value, such as `PutRequest.lease`.
    pub fields: BTreeSet<String>,
    /// Errors of the API model.
    pub errors: BTreeSet<String>,
    /// For each injected fault kind, the modelled RPCs that never followed it.
    pub after_faults: BTreeMap<String, BTreeSet<String>>,
}

impl Gaps {
    /// Starts with the whole API and removes what the history contains.
    pub fn of(history: &History) -> Self {
        let mut schema = Schema::load();
        let mut gaps =
            Self { methods: schema.inputs.keys().cloned().collect(), errors: owned(errors::ALL), ..Self::default() };
        let faults: Vec<_> =
            history.faults.iter().filter(|fault| fault.effect > 0 && Kind::of(&fault.name).is_some()).collect();
        gaps.after_faults = faults.iter().map(|fault| (fault.name.clone(), owned(api::Request::METHODS))).collect();
        let mut exercise = |method: &str, request: &[u8], node: u32, time: u64| {
            gaps.methods.remove(method);
            mark(&schema.messages, &schema.inputs[method], request, &mut schema.unset);
            for fault in faults.iter().filter(|fault| fault.nodes.is_empty() || fault.nodes.contains(&node)) {
                if time.checked_sub(fault.end).is_some_and(|delay| delay < AFTER_FAULT_NANOS)
                    && let Some(methods) = gaps.after_faults.get_mut(&fault.name)
                {
                    methods.remove(method);
                }
            }
        };
        for op in &history.ops {
            let error = if let Outcome::Fail { err } = &op.outcome {
                format!("{}: {}", err.code, err.msg)
            } else {
                String::new()
            };
            gaps.errors.remove(&error);
            if (op.reply().is_some() || errors::ALL.contains(&error.as_str()))
                && let Some((method, request)) = encode(&op.request)
            {
                exercise(method, &request, op.node, op.end);
            }
        }
        for stream in history.streams.iter().filter(|stream| !stream.messages.is_empty()) {
            exercise("Watch/Watch", &create_of(&stream.watch).encode_to_vec(), stream.node, stream.opened);
        }
        for record in history.api.iter().flatten().filter(|record| record.is_served() && !record.is_unsupported()) {
            if let api::Outcome::Rejected(error) = &record.outcome {
                gaps.errors.remove(error);
            }
            exercise(record.request.method(), &record.request.encode(), record.node, record.end);
        }
        gaps.lacks = crate::check::support::lacks(history);
        Self { fields: schema.unset.into_values().flat_map(BTreeMap::into_values).collect(), ..gaps }
    }

    /// Returns the gaps of served requests, which all followed `fault` if there is one.
    pub fn of_requests(requests: impl Iterator<Item = api::Request>, fault: Option<&str>) -> Self {
        let mut schema = Schema::load();
        let (mut methods, mut modelled): (BTreeSet<_>, _) =
            (schema.inputs.keys().cloned().collect(), owned(api::Request::METHODS));
        for request in requests {
            methods.remove(request.method());
            modelled.remove(request.method());
            mark(&schema.messages, &schema.inputs[request.method()], &request.encode(), &mut schema.unset);
        }
        Self {
            lacks: BTreeSet::new(),
            methods,
            fields: schema.unset.into_values().flat_map(BTreeMap::into_values).collect(),
            errors: owned(errors::ALL),
            after_faults: fault.map(|name| (name.to_owned(), modelled)).into_iter().collect(),
        }
    }

    /// Reduces `total`, the gaps of earlier histories, to those that this history has too.
    pub fn merge_into(self, total: &mut Option<Self>) {
        let total = total.get_or_insert_with(|| self.clone());
        total.lacks.extend(self.lacks);
        total.methods = &total.methods & &self.methods;
        total.fields = &total.fields & &self.fields;
        total.errors = &total.errors & &self.errors;
        for (fault, methods) in self.after_faults {
            total.after_faults.entry(fault).and_modify(|known| *known = &*known & &methods).or_insert(methods);
        }
    }

    /// Prints the RPCs, fields and errors, for runs that have no report directory.
    pub fn print(&self) {
        for (kind, names) in [("RPCs", &self.methods), ("fields", &self.fields), ("errors", &self.errors)] {
            println!("{kind} not exercised: {names:?}");
        }
    }

    /// Writes `coverage.json` and prints the lacks and the counts.
    pub fn store(&self, dir: &RunDir) -> anyhow::Result<()> {
        dir.write_json("coverage.json", self)?;
        if !self.lacks.is_empty() {
            println!("  not checked, because the server lacks it:");
            self.lacks.iter().for_each(|lack| println!("    {lack}"));
        }
        let pairs: usize = self.after_faults.values().map(BTreeSet::len).sum();
        let [methods, fields, errors] = [&self.methods, &self.fields, &self.errors].map(BTreeSet::len);
        println!(
            "  not exercised: {methods} RPCs, {fields} fields, {errors} errors, {pairs} request-after-fault pairs"
        );
        Ok(())
    }
}

fn owned(texts: &[&str]) -> BTreeSet<String> {
    texts.iter().map(|text| (*text).to_owned()).collect()
}

/// Returns the method and the message that the client sends for an operation.
fn encode(request: &Request) -> Option<(&'static str, Vec<u8>)> {
    let request = match *request {
        Request::Range(ref range) => api::Request::Range(call::range_of(range)),
        Request::Put(ref put) => api::Request::Put(call::put_of(put)),
        Request::Delete(ref delete) => api::Request::DeleteRange(call::delete_of(delete)),
        Request::Txn(ref txn) => api::Request::Txn(call::txn_of(txn)),
        Request::Compact(revision) => api::Request::Compact(pb::CompactionRequest { revision, physical: false }),
        Request::Grant(id, ttl) => api::Request::LeaseGrant(pb::LeaseGrantRequest { id, ttl }),
        Request::Revoke(id) => api::Request::LeaseRevoke(pb::LeaseRevokeRequest { id }),
        Request::KeepAlive(id) => api::Request::LeaseKeepAlive(pb::LeaseKeepAliveRequest { id }),
        Request::TimeToLive(id) => api::Request::LeaseTimeToLive(pb::LeaseTimeToLiveRequest { id, keys: true }),
        Request::HashKv(revision) => api::Request::HashKv(pb::HashKvRequest { revision }),
        Request::Permit(ref prefix, rights) => crate::client::permission_change(prefix, rights),
        Request::Status => return Some(("Maintenance/Status", Vec::new())),
        Request::Hold(..) | Request::Api(_) => return None,
    };
    Some((request.method(), request.encode()))
}

/// Field names by message type and field number.
type Fields = BTreeMap<String, BTreeMap<i32, String>>;

#[derive(Default)]
struct Schema {
    messages: BTreeMap<String, DescriptorProto>,
    /// The request type of each method.
    inputs: BTreeMap<String, String>,
    unset: Fields,
}

impl Schema {
    fn load() -> Self {
        let mut schema = Self::default();
        for file in FileDescriptorSet::decode(DESCRIPTORS).expect("build.rs encoded the descriptors").file {
            for message in &file.message_type {
                schema.messages.insert(format!(".{}.{}", file.package(), message.name()), message.clone());
            }
            for service in file.service.iter().filter(|_| file.package() != "kelson_peer") {
                for method in &service.method {
                    schema.inputs.insert(format!("{}/{}", service.name(), method.name()), method.input_type().into());
                }
            }
        }
        let mut pending: Vec<&str> = schema.inputs.values().map(String::as_str).collect();
        while let Some(name) = pending.pop() {
            if let Some(message) = schema.messages.get(name).filter(|_| !schema.unset.contains_key(name)) {
                let fields =
                    message.field.iter().map(|field| (field.number(), format!("{}.{}", message.name(), field.name())));
                schema.unset.insert(name.into(), fields.collect());
                pending.extend(message.field.iter().map(|field| field.type_name()));
            }
        }
        schema
    }
}

/// Removes the fields of an encoded message from `unset`. Returns `None` if `name` is no message.
fn mark(messages: &BTreeMap<String, DescriptorProto>, name: &str, mut bytes: &[u8], unset: &mut Fields) -> Option<()> {
    let message = messages.get(name)?;
    while !bytes.is_empty() {
        // The API has only varints and length-delimited fields, and both start with a varint.
        let ((number, wire_type), length) = (decode_key(&mut bytes).ok()?, decode_varint(&mut bytes).ok()?);
        unset.get_mut(name)?.remove(&(number as i32));
        if wire_type == WireType::LengthDelimited {
            let field = message.field.iter().find(|field| field.number == Some(number as i32))?;
            mark(messages, field.type_name(), bytes.split_off(..length as usize)?, unset);
        }
    }
    Some(())
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::history::files::Fault;
    use crate::history::op::{Failure, Op, Txn};

    #[test]
    fn merged_gaps_are_those_of_every_history() {
        let mut total = None;
        Gaps::of_requests([api::Request::Put(Default::default())].into_iter(), None).merge_into(&mut total);
        Gaps::of_requests([api::Request::Txn(Default::default())].into_iter(), Some("kill")).merge_into(&mut total);
        let (total, names) = (total.unwrap(), ["KV/Put", "KV/Txn", "Lock/Lock"]);
        assert_eq!(names.map(|name| total.methods.contains(name)), [false, false, true]);
        assert_eq!(names.map(|name| total.after_faults["kill"].contains(name)), [true, false, true]);
    }

    #[test]
    fn lists_only_what_no_served_request_exercised() {
        let op = |request, code: &str, msg: &str| {
            let outcome = Outcome::Fail { err: Failure { code: code.into(), msg: msg.into(), definite: true } };
            Op { id: 1, process: 0, node: 0, start: 5, end: 6, request, outcome }
        };
        let txn = Request::Txn(Txn { success: vec![Request::put("k", "v")], ..Txn::default() });
        let ops = vec![
            op(txn, "PermissionDenied", "etcdserver: permission denied"),
            op(Request::get("k"), "Unavailable", "refused"),
        ];
        let fault =
            |name: &str, node, end| Fault { name: name.into(), nodes: vec![node], end, effect: 1, ..Fault::default() };
        let faults = vec![fault("kill", 0, 1), fault("pause", 1, 1), fault("rolling", 0, 9)];
        let gaps = Gaps::of(&History { ops, faults, ..History::default() });
        assert_eq!(["KV/Txn", "KV/Range"].map(|name| gaps.methods.contains(name)), [false, true]);
        assert_eq!(["PutRequest.value", "PutRequest.lease"].map(|name| gaps.fields.contains(name)), [false, true]);
        assert_eq!(gaps.errors.len(), errors::ALL.len() - 1);
        assert_eq!(
            ["kill", "pause", "rolling"].map(|name| gaps.after_faults[name].contains("KV/Txn")),
            [false, true, true]
        );
    }
}
