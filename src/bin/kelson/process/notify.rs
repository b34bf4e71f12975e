//! Reports readiness and shutdown to systemd with the `sd_notify` protocol: one datagram to
//! `NOTIFY_SOCKET`. The `sd-notify` crate is not used because version 0.5 lacks abstract sockets.

use std::ffi::OsStr;
use std::io;
use std::os::unix::ffi::OsStrExt;
use std::os::unix::net::UnixDatagram;

use kelson::internal::base::os;

/// Sends a state such as `READY=1`, and logs a failure. Does nothing if `NOTIFY_SOCKET` is unset.
pub fn notify_service_manager(state: &str) {
    if let Some(name) = std::env::var_os("NOTIFY_SOCKET").filter(|name| !name.is_empty())
        && let Err(error) = send_to(&name, state)
    {
        tracing::warn!(%error, state, "cannot notify the service manager");
    }
}

/// Sends `state` to a Unix socket. A leading `@` in `name` selects the abstract namespace.
fn send_to(name: &OsStr, state: &str) -> io::Result<()> {
    let address = match name.as_bytes().strip_prefix(b"@") {
        Some(name) => os::net::abstract_address(name)?,
        None => os::net::path_address(name.as_ref())?,
    };
    UnixDatagram::unbound()?.send_to_addr(state.as_bytes(), &address).map(drop)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn state_is_sent_to_pathname_socket() {
        let directory = tempfile::tempdir().unwrap();
        let path = directory.path().join("notify");
        let socket = UnixDatagram::bind(&path).unwrap();
        send_to(path.as_os_str(), "READY=1").unwrap();
        let mut buffer = [0; 32];
        let length = socket.recv(&mut buffer).unwrap();
        assert_eq!(&buffer[..length], b"READY=1");
    }

    #[test]
    #[cfg(target_os = "linux")]
    fn state_is_sent_to_abstract_socket() {
        let name = format!("kelson-test-{}", std::process::id());
        let socket = UnixDatagram::bind_addr(&os::net::abstract_address(name.as_bytes()).unwrap()).unwrap();
        send_to(OsStr::new(&format!("@{name}")), "STOPPING=1").unwrap();
        let mut buffer = [0; 32];
        let length = socket.recv(&mut buffer).unwrap();
        assert_eq!(&buffer[..length], b"STOPPING=1");
    }
}
