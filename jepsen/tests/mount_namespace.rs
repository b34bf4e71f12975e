//! Tests of the harness's mount namespace. Without root or `/dev/fuse`, they print that they were
//! skipped.

use std::fs;
use std::net::TcpStream;
use std::os::unix::fs::PermissionsExt;
use std::path::Path;
use std::process::{Child, Command};

use jepsen::chaosfs::enter_mount_namespace;
use rustix::mount::{MountPropagationFlags, mount_change};
use test_support::port::free_port;
use test_support::wait::until;

/// Passes for kelson, records the mounts that it sees, and never becomes ready. The harness
/// kills and restarts it, and a killed script's `mv` lives on, so each start has its own file.
const SERVER: &str = r#"#!/bin/sh
case "$*" in *--version* | *--help*) exec echo "Git SHA: kelson" ;; esac
cat /proc/self/mounts > "$0.$$" && mv "$0.$$" "$0.mounts"
exec sleep 60
"#;

/// A running harness, which gets SIGKILL on drop.
struct Harness(Child);

impl Drop for Harness {
    fn drop(&mut self) {
        if let Err(error) = self.0.kill().and_then(|()| self.0.wait()) {
            eprintln!("cannot stop the harness: {error}");
        }
    }
}

/// Gives the test's thread a namespace that stands in for a host with systemd, where all mounts
/// are shared. Returns false if the test must be skipped.
fn enter_host() -> bool {
    if !Path::new("/dev/fuse").exists() || enter_mount_namespace().is_err() {
        println!("SKIPPED: the harness's mount namespace needs root and /dev/fuse");
        return false;
    }
    mount_change("/", MountPropagationFlags::SHARED | MountPropagationFlags::REC).unwrap();
    true
}

#[tokio::test]
async fn only_the_harness_and_its_servers_see_its_mounts() {
    if !enter_host() {
        return;
    }
    let dir = tempfile::tempdir().unwrap();
    let server = dir.path().join("server");
    // A child writes the script. If this process did, another test's fork could hold it open for
    // writing, and it could not be executed.
    let written = Command::new("sh").args(["-c", r#"printf %s "$0" > "$1""#, SERVER]).arg(&server).status();
    assert!(written.unwrap().success());
    fs::set_permissions(&server, fs::Permissions::from_mode(0o755)).unwrap();

    let mut command = Command::new(env!("CARGO_BIN_EXE_jepsen"));
    command.args(["power-cut", "--binary"]).arg(&server).arg("--out").arg(dir.path().join("out"));
    let _harness = Harness(command.env("TMPDIR", dir.path()).spawn().unwrap());
    let servers_mounts = server.with_extension("mounts");
    until("the server has started", || async { servers_mounts.exists() }).await;

    let disk = format!("chaosfs {}/", dir.path().canonicalize().unwrap().display());
    assert!(fs::read_to_string(&servers_mounts).unwrap().contains(&disk), "the server does not see its disk");
    assert!(!fs::read_to_string("/proc/thread-self/mounts").unwrap().contains(&disk), "the host sees the disk");
}

#[tokio::test]
async fn helper_process_stays_in_its_parents_namespace() {
    if !enter_host() {
        return;
    }
    let address = format!("127.0.0.1:{}", free_port());
    let helper = Harness(Command::new(env!("CARGO_BIN_EXE_jepsen")).args(["impostor", &address]).spawn().unwrap());
    until("the helper listens", || async { TcpStream::connect(&address).is_ok() }).await;

    let helpers_namespace = fs::read_link(format!("/proc/{}/ns/mnt", helper.0.id())).unwrap();
    assert_eq!(helpers_namespace, fs::read_link("/proc/thread-self/ns/mnt").unwrap());
}
