//! Messages and clients for etcd's API and kelson's peer protocol. `build.rs` generates them from
//! `../proto`.

#![allow(missing_docs, clippy::all, clippy::pedantic, reason = "generated")]

pub mod mvccpb {
    tonic::include_proto!("mvccpb");
}
pub mod authpb {
    tonic::include_proto!("authpb");
}
pub mod etcdserverpb {
    tonic::include_proto!("etcdserverpb");
}
pub mod kelson_peer {
    tonic::include_proto!("kelson_peer");
}
