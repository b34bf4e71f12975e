//! Checks that `proto/generated/` is up to date with `proto/`. The generated code is checked in so
//! that building kelson does not require a protobuf compiler.
//!
//! After changing a `.proto` file, run `KELSON_GENERATE=1 cargo test --test generated`. This does
//! not need protoc: protox parses the files and tonic-prost-build generates the code.
//!
//! `mvccpb.KeyValue` is not generated. `proto::Record` replaces it and keeps the encoded bytes, so
//! that responses are spliced from stored data instead of being built field by field. Transaction
//! operations are not generated either, because they can nest deeper than prost's recursion limit
//! (see `proto::txn`).

use std::collections::BTreeMap;
use std::fs;
use std::path::Path;

use prost::Message;

/// The client API. gRPC reflection lists only these files.
const CLIENT_PROTOS: [&str; 6] = [
    "etcd/kv.proto",
    "etcd/auth.proto",
    "etcd/lease.proto",
    "etcd/rpc.proto",
    "etcd/lock.proto",
    "etcd/election.proto",
];

/// The peer protocol and other non-client formats.
const OTHER_PROTOS: [&str; 5] =
    ["kelson/peer.proto", "kelson/keys.proto", "other/kms.proto", "other/traces.proto", "other/profile.proto"];

fn generate(protos: &Path, out: &Path) {
    let mut compiler = protox::Compiler::new([protos]).unwrap();
    compiler.include_imports(true).open_files(CLIENT_PROTOS).unwrap();
    fs::write(out.join("descriptors.bin"), compiler.file_descriptor_set().encode_to_vec()).unwrap();
    compiler.open_files(OTHER_PROTOS).unwrap();
    tonic_prost_build::configure()
        .bytes(".")
        .extern_path(".mvccpb.KeyValue", "crate::proto::Record")
        .extern_path(".etcdserverpb.RequestOp", "crate::proto::txn::RequestOp")
        .extern_path(".etcdserverpb.ResponseOp", "crate::proto::txn::ResponseOp")
        .codec_path("crate::proto::Codec")
        .out_dir(out)
        .emit_rerun_if_changed(false)
        .compile_fds(compiler.file_descriptor_set())
        .unwrap();
}

fn files(directory: &Path) -> BTreeMap<String, Vec<u8>> {
    let files = fs::read_dir(directory).unwrap().map(|file| file.unwrap());
    files.map(|file| (file.file_name().into_string().unwrap(), fs::read(file.path()).unwrap())).collect()
}

#[test]
fn generated_code_is_up_to_date() {
    let protos = Path::new(env!("CARGO_MANIFEST_DIR")).join("proto");
    let kept = protos.join("generated");
    if std::env::var_os("KELSON_GENERATE").is_some() {
        generate(&protos, &kept);
    }
    let fresh = tempfile::tempdir().unwrap();
    generate(&protos, fresh.path());
    let (kept, fresh) = (files(&kept), files(fresh.path()));
    assert!(kept.keys().eq(fresh.keys()), "kept {:?}, generated {:?}", kept.keys(), fresh.keys());
    let stale: Vec<&String> =
        fresh.iter().filter(|(name, bytes)| kept[*name] != **bytes).map(|(name, _)| name).collect();
    assert!(
        stale.is_empty(),
        "proto/ has changed: KELSON_GENERATE=1 cargo test --test generated writes {stale:?} anew"
    );
}
