//! Generates gRPC clients from `../proto/` with protox and tonic-prost-build, so protoc is not
//! needed.
//!
//! The server keeps key-value pairs in encoded form. The harness uses plain generated messages, so
//! the two share no decoding code.

const PROTOS: [&str; 6] = [
    "etcd/election.proto",
    "etcd/kv.proto",
    "etcd/lease.proto",
    "etcd/lock.proto",
    "etcd/rpc.proto",
    "kelson/peer.proto",
];

fn main() -> Result<(), Box<dyn std::error::Error>> {
    println!("cargo:rerun-if-changed=../proto");
    let mut compiler = protox::Compiler::new(["../proto"])?;
    compiler.include_imports(true).open_files(PROTOS)?;
    std::fs::write(format!("{}/descriptors.bin", std::env::var("OUT_DIR")?), compiler.encode_file_descriptor_set())?;
    tonic_prost_build::configure().build_server(false).bytes(".").compile_fds(compiler.file_descriptor_set())?;
    Ok(())
}
