//! Fuzz target for client requests. Sends raw bytes for every etcd RPC to a running member over
//! HTTP/2.

use std::path::Path;
use std::time::Duration;

use bytes::{Buf, BufMut, Bytes};
use kelson::testing::Cluster;
use kelson_base::proto::DESCRIPTORS;
use kelson_base::proto::etcdserverpb as pb;
use prost::Message;
use prost_types::FileDescriptorSet;
use tempfile::TempDir;
use test_support::codec::Raw;
use test_support::random::Random;
use tokio::runtime::{Builder, Runtime};
use tonic::client::Grpc;
use tonic::transport::Channel;
use tonic::{Request, Status};

use super::commands::txn;
use super::engine::{Target, Verdict};
use super::mutate;
use super::peer_messages::{check, confine_urls};

/// Maximum number of messages sent per stream.
const MESSAGES_MAX: usize = 4;
/// Maximum number of responses read per stream.
const RESPONSES_MAX: usize = 8;
/// Time to wait for a response on a call that may block indefinitely.
const RESPONSE_WAIT: Duration = Duration::from_millis(10);

pub struct Requests {
    runtime: Runtime,
    cluster: Option<Cluster>,
    channel: Channel,
    methods: Vec<String>,
    /// The directory for [`confine_urls`].
    socket_dir: TempDir,
    inputs: u64,
}

/// Encodes an input: the method's index, followed by length-prefixed messages.
fn encode(method: u8, messages: &[Vec<u8>]) -> Vec<u8> {
    let mut out = vec![method];
    for message in messages {
        out.put_u16_le(message.len() as u16);
        out.extend_from_slice(message);
    }
    out
}

fn decode(input: &[u8]) -> (u8, Vec<Vec<u8>>) {
    let mut rest = input;
    let method = rest.try_get_u8().unwrap_or(0);
    let mut messages = Vec::new();
    while let Ok(len) = rest.try_get_u16_le() {
        let (message, later) = rest.split_at(rest.len().min(usize::from(len)));
        messages.push(message.to_vec());
        rest = later;
    }
    messages.truncate(MESSAGES_MAX);
    if messages.is_empty() {
        messages.push(Vec::new());
    }
    (method, messages)
}

impl Requests {
    pub fn new() -> Self {
        let runtime = Builder::new_current_thread().enable_all().build().unwrap();
        let cluster = runtime.block_on(Cluster::start(1)).unwrap();
        let channel = {
            let _guard = runtime.enter();
            cluster.member(0).channel()
        };
        Self {
            runtime,
            cluster: Some(cluster),
            channel,
            methods: methods(),
            socket_dir: tempfile::tempdir().unwrap(),
            inputs: 0,
        }
    }

    fn number(&self, method: &str) -> u8 {
        let at = self.methods.iter().position(|path| path.ends_with(&format!("/{method}")));
        at.unwrap_or_else(|| panic!("no {method} in {:?}", self.methods)) as u8
    }
}

impl Drop for Requests {
    fn drop(&mut self) {
        if let Some(cluster) = self.cluster.take() {
            self.runtime.block_on(cluster.shutdown());
        }
    }
}

/// Returns the paths of all client RPCs, from the descriptors that the services are generated from.
fn methods() -> Vec<String> {
    let files = FileDescriptorSet::decode(DESCRIPTORS).unwrap();
    let mut paths = Vec::new();
    for file in files.file.iter().filter(|file| file.package() != "kelson_peer") {
        for service in &file.service {
            let path = |method: &str| format!("/{}.{}/{method}", file.package(), service.name());
            paths.extend(service.method.iter().map(|method| path(method.name())));
        }
    }
    paths.sort();
    paths
}

impl Target for Requests {
    const NAME: &'static str = "requests";
    const ITERATIONS: u64 = 400;

    fn seeds(&mut self) -> Vec<Vec<u8>> {
        let mut seeds: Vec<_> = (0..self.methods.len()).map(|method| encode(method as u8, &[Vec::new()])).collect();
        let range = pb::RangeRequest { key: "a".into(), range_end: "z".into(), limit: 2, ..Default::default() };
        let put = pb::PutRequest { key: "a".into(), value: "1".into(), prev_kv: true, ..Default::default() };
        let delete = pb::DeleteRangeRequest { key: "a".into(), range_end: "c".into(), prev_kv: true };
        let grant = pb::LeaseGrantRequest { id: 7, ttl: 60 };
        let alarm = pb::AlarmRequest { action: 1, member_id: 1, alarm: 1 };
        let add = pb::MemberAddRequest { peer_ur_ls: vec!["http://10.0.0.9:2380".into()], is_learner: true };
        let update = pb::MemberUpdateRequest { id: 1, peer_ur_ls: vec!["http://10.0.0.9:2380".into()] };
        let create = pb::WatchCreateRequest {
            key: "a".into(),
            range_end: "z".into(),
            start_revision: 2,
            prev_kv: true,
            fragment: true,
            progress_notify: true,
            ..Default::default()
        };
        let watch = |request| pb::WatchRequest { request_union: Some(request) }.encode_to_vec();
        use pb::watch_request::RequestUnion;
        let create = watch(RequestUnion::CreateRequest(create));
        let cancel = watch(RequestUnion::CancelRequest(pb::WatchCancelRequest { watch_id: 1 }));
        let progress = watch(RequestUnion::ProgressRequest(pb::WatchProgressRequest {}));
        let alive = pb::LeaseKeepAliveRequest { id: 7 }.encode_to_vec();
        let ttl = pb::LeaseTimeToLiveRequest { id: 7, keys: true };
        let streams = [
            ("Range", vec![range.encode_to_vec()]),
            ("RangeStream", vec![range.encode_to_vec()]),
            ("Put", vec![put.encode_to_vec()]),
            ("DeleteRange", vec![delete.encode_to_vec()]),
            ("Txn", vec![txn().encode_to_vec()]),
            ("Compact", vec![pb::CompactionRequest { revision: 3, physical: true }.encode_to_vec()]),
            ("Watch", vec![create.clone(), create, progress, cancel]),
            ("LeaseGrant", vec![grant.encode_to_vec()]),
            ("LeaseRevoke", vec![pb::LeaseRevokeRequest { id: 7 }.encode_to_vec()]),
            ("LeaseKeepAlive", vec![alive.clone(), alive]),
            ("LeaseTimeToLive", vec![ttl.encode_to_vec()]),
            ("MemberAdd", vec![add.encode_to_vec()]),
            ("MemberUpdate", vec![update.encode_to_vec()]),
            ("MemberRemove", vec![pb::MemberRemoveRequest { id: 1 }.encode_to_vec()]),
            ("MemberPromote", vec![pb::MemberPromoteRequest { id: 1 }.encode_to_vec()]),
            ("MemberList", vec![pb::MemberListRequest { linearizable: true }.encode_to_vec()]),
            ("Alarm", vec![alarm.encode_to_vec()]),
            ("HashKV", vec![pb::HashKvRequest { revision: 2 }.encode_to_vec()]),
            ("MoveLeader", vec![pb::MoveLeaderRequest { target_id: 2 }.encode_to_vec()]),
            ("Downgrade", vec![pb::DowngradeRequest { action: 0, version: "3.6".into() }.encode_to_vec()]),
        ];
        for (method, messages) in streams {
            // Repeat these seeds so that the empty seed of every method does not outweigh them.
            seeds.extend(std::iter::repeat_n(encode(self.number(method), &messages), 3));
        }
        seeds
    }

    fn mutate(&mut self, input: &mut Vec<u8>, other: &[u8], random: &mut Random) {
        let (mut method, mut messages) = decode(input);
        let (_, others) = decode(other);
        match random.below(20) {
            0 => method = random.next() as u8,
            1 => messages.push(random.pick(&others)),
            2 => messages.push(random.pick(&messages)),
            _ => {
                let at = random.below(messages.len());
                mutate::message(&mut messages[at], &random.pick(&others), random);
            }
        }
        *input = encode(method, &messages);
    }

    fn run(&mut self, input: &[u8]) -> Verdict {
        self.inputs += 1;
        let (method, messages) = decode(input);
        let path = self.methods[usize::from(method) % self.methods.len()].clone();
        let name = path.rsplit('/').next().unwrap_or_default().to_owned();
        let messages = messages.into_iter().map(|message| confine(&name, message, self.socket_dir.path())).collect();
        let answered = self.runtime.block_on(async {
            let answered = call(self.channel.clone(), path, messages).await;
            let node = self.cluster.as_ref().expect("it runs until the end").member(0).server().node();
            check(node, self.inputs).await;
            answered
        });
        match answered {
            Ok(responses) => Verdict::Accepted(format!("{name} {}", if responses == 0 { "without" } else { "with" })),
            Err(status) => Verdict::Refused(format!("{name} {:?} {}", status.code(), status.message())),
        }
    }
}

/// Applies [`confine_urls`] to a membership change. Other and undecodable messages pass unchanged.
fn confine(method: &str, message: Vec<u8>, socket_dir: &Path) -> Vec<u8> {
    let confined = match method {
        "MemberAdd" => pb::MemberAddRequest::decode(&message[..]).map(|mut add| {
            confine_urls(&mut add.peer_ur_ls, socket_dir);
            add.encode_to_vec()
        }),
        "MemberUpdate" => pb::MemberUpdateRequest::decode(&message[..]).map(|mut update| {
            confine_urls(&mut update.peer_ur_ls, socket_dir);
            update.encode_to_vec()
        }),
        _ => return message,
    };
    confined.unwrap_or(message)
}

/// Returns true if the RPC may block until another client acts.
fn may_block(path: &str) -> bool {
    ["/Watch", "/Observe", "/Lock", "/Campaign"].iter().any(|name| path.ends_with(name))
}

/// Sends `messages` and returns the number of responses received.
async fn call(channel: Channel, path: String, messages: Vec<Vec<u8>>) -> Result<usize, Status> {
    let listen = if may_block(&path) { RESPONSE_WAIT } else { Duration::MAX };
    let mut grpc = Grpc::new(channel);
    grpc.ready().await.map_err(|error| Status::unavailable(error.to_string()))?;
    let messages = tokio_stream::iter(messages.into_iter().map(Bytes::from));
    let path = path.parse().expect("a method's path");
    let Ok(responses) = tokio::time::timeout(listen, grpc.streaming(Request::new(messages), path, Raw)).await else {
        return Ok(0);
    };
    let mut responses = responses?.into_inner();
    let mut heard = 0;
    while heard < RESPONSES_MAX {
        let Ok(response) = tokio::time::timeout(listen, responses.message()).await else { break };
        if response?.is_none() {
            break;
        }
        heard += 1;
    }
    Ok(heard)
}

#[test]
fn membership_changes_name_only_the_targets_own_sockets() {
    let urls = ["http://a:1", "http://a:1", "unix://b", "invalid"].map(String::from).to_vec();
    let add = pb::MemberAddRequest { peer_ur_ls: urls.clone(), is_learner: true };
    let add = confine("MemberAdd", add.encode_to_vec(), Path::new("/own"));
    let update = pb::MemberUpdateRequest { id: 1, peer_ur_ls: urls };
    let update = confine("MemberUpdate", update.encode_to_vec(), Path::new("/own"));
    let urls = pb::MemberAddRequest::decode(&add[..]).unwrap().peer_ur_ls;
    assert_eq!(pb::MemberUpdateRequest::decode(&update[..]).unwrap().peer_ur_ls, urls);
    assert!(urls[..3].iter().all(|url| url.starts_with("unix:///own/")), "{urls:?}");
    assert!(urls[0] == urls[1] && urls[0] != urls[2] && urls[3] == "invalid", "{urls:?}");
}
