//! Messages and clients for etcd's API and kelson's peer protocol. `build.rs` generates them from
//! `../proto`.

#![allow(missing_docs, clippy::all, clippy::pedantic, reason = "generated")]

/// The encoded `FileDescriptorSet` of all messages and services.
pub const DESCRIPTORS: &[u8] = include_bytes!(concat!(env!("OUT_DIR"), "/descriptors.bin"));

pub mod mvccpb {
    tonic::include_proto!("mvccpb");
}
pub mod authpb {
    tonic::include_proto!("authpb");
}
pub mod etcdserverpb {
    tonic::include_proto!("etcdserverpb");
}
pub mod v3electionpb {
    tonic::include_proto!("v3electionpb");
}
pub mod v3lockpb {
    tonic::include_proto!("v3lockpb");
}
pub mod kelson_peer {
    tonic::include_proto!("kelson_peer");
}
