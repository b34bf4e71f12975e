//! Tests that run twice: with the Linux implementations, and in a child process with the fallbacks.

use std::net::{Ipv4Addr, TcpListener, TcpStream};
use std::os::fd::AsFd;
use std::os::unix::fs::{FileExt, MetadataExt};
use std::os::unix::net::UnixStream;
use std::process::Command;

use super::*;

/// Reads the variable independently of the code under test.
fn expects_linux() -> bool {
    std::env::var("KELSON_PORTABLE_OS").as_deref() != Ok("1")
}

#[test]
fn fallbacks_pass_the_same_tests() {
    let output = Command::new(std::env::current_exe().unwrap())
        .args(["--format=pretty", "--color=never", "os::", "--skip=fallbacks_pass_the_same_tests"])
        .env(PORTABLE_VARIABLE, "1")
        .output()
        .unwrap();
    let stdout = String::from_utf8_lossy(&output.stdout);
    assert!(output.status.success() && stdout.contains("variable_selects_the_implementation ... ok"), "{stdout}");
}

#[test]
fn variable_selects_the_implementation() {
    let (socket, peer) = UnixStream::pair().unwrap();
    peer.shutdown(std::net::Shutdown::Write).unwrap();
    let available = [
        fs::direct_io_flag().is_ok(),
        fs::boot_id().is_some(),
        memory::ResidentSet::current().is_some(),
        net::abstract_address(b"name").is_ok(),
        net::path_address(Path::new(&"a".repeat(104))).is_ok(),
        net::is_closed_by_peer(socket.as_fd()),
    ];
    assert_eq!(available, [expects_linux(); 6]);
}

#[test]
fn preallocation_extends_but_never_truncates() {
    let file = tempfile::tempfile().unwrap();
    file.write_all_at(b"kept", 0).unwrap();
    for len in [4 << 20, 2] {
        fs::preallocate(&file, len).unwrap();
        assert_eq!(file.metadata().unwrap().len(), 4 << 20);
    }
    let mut start = [1; 5];
    file.read_exact_at(&mut start, 0).unwrap();
    assert_eq!(&start, b"kept\0");
    assert!(expects_linux() || file.metadata().unwrap().blocks() * 512 < 4 << 20, "the fallback is sparse");
}

#[test]
fn non_blocking_read_succeeds_only_if_it_fills_the_buffer() {
    // Support for the flag varies among disk file systems, so use tmpfs.
    let Ok(file) = tempfile::tempfile_in("/dev/shm") else { return };
    file.write_all_at(b"cached", 0).unwrap();
    let mut buffer = [0; 4];
    assert_eq!(fs::try_read_at(&file, 2, &mut buffer).then_some(&buffer), expects_linux().then_some(b"ched"));
    assert!(!fs::try_read_at(&file, 3, &mut buffer));
}

#[test]
fn reserved_port_refuses_connections_until_it_has_a_listener() {
    let (port, holder) = net::reserve_port().unwrap();
    assert_eq!(holder.is_some(), expects_linux());
    let address = (Ipv4Addr::LOCALHOST, port);
    assert!(TcpStream::connect(address).is_err());
    let _listener = TcpListener::bind(address).unwrap();
    TcpStream::connect(address).unwrap();
}

#[test]
fn long_socket_path_error_names_the_limit() {
    assert!(net::path_address(Path::new(&"a".repeat(103))).is_ok());
    let error = net::path_address(Path::new(&"a".repeat(108))).unwrap_err().to_string();
    assert!(error.contains(if expects_linux() { "107 bytes" } else { "103 bytes" }), "{error}");
}

#[test]
fn usage_is_reported() {
    assert!(process::open_descriptors().unwrap() >= 3);
    let usage = process::Usage::current().unwrap();
    assert!(if expects_linux() { usage.threads > 0 } else { usage.cpu_seconds > 0.0 }, "{usage:?}");
}

#[test]
fn refusals_are_distinguished_from_disk_failures() {
    use rustix::io::Errno;
    let is_refused = |errno: Errno| fs::is_refused(&errno.into());
    assert!([Errno::OPNOTSUPP, Errno::NOSYS, Errno::INVAL, Errno::PERM].into_iter().all(is_refused));
    assert!(![Errno::IO, Errno::NOSPC, Errno::DQUOT, Errno::ROFS].into_iter().any(is_refused));
}
