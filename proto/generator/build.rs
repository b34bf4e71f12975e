//! Generates the code for `proto/` into `OUT_DIR`, for `main.rs`. It needs no protoc: protox parses
//! the files and tonic-prost-build generates the code. As a build script, it shares their build
//! with `jepsen`.
//!
//! `mvccpb.KeyValue` is not generated. `proto::Record` replaces it and keeps the encoded bytes, so
//! that responses are spliced from stored data instead of being built field by field. Transaction
//! operations are not generated either, because they can nest deeper than prost's recursion limit
//! (see `proto::txn`).

use std::path::PathBuf;
use std::{env, fs};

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

/// kelson's own protocols and other formats.
const OTHER_PROTOS: [&str; 6] = [
    "kelson/peer.proto",
    "kelson/quota.proto",
    "kelson/keys.proto",
    "other/kms.proto",
    "other/traces.proto",
    "other/profile.proto",
];

fn main() -> Result<(), Box<dyn std::error::Error>> {
    for directory in ["etcd", "kelson", "other"] {
        println!("cargo::rerun-if-changed=../{directory}");
    }
    let out = PathBuf::from(env::var("OUT_DIR")?);
    // A previous run may have generated a package that no longer exists.
    fs::remove_dir_all(&out)?;
    fs::create_dir(&out)?;
    let mut compiler = protox::Compiler::new([".."])?;
    compiler.include_imports(true).open_files(CLIENT_PROTOS)?;
    fs::write(out.join("descriptors.bin"), compiler.file_descriptor_set().encode_to_vec())?;
    compiler.open_files(OTHER_PROTOS)?;
    tonic_prost_build::configure()
        .bytes(".")
        .extern_path(".mvccpb.KeyValue", "crate::proto::Record")
        .extern_path(".etcdserverpb.RequestOp", "crate::proto::txn::RequestOp")
        .extern_path(".etcdserverpb.ResponseOp", "crate::proto::txn::ResponseOp")
        .codec_path("crate::proto::Codec")
        .out_dir(out)
        .emit_rerun_if_changed(false)
        .compile_fds(compiler.file_descriptor_set())?;
    Ok(())
}
