//! Reports readiness and shutdown to systemd with the `sd_notify` protocol: one datagram to
//! `NOTIFY_SOCKET`. The `sd-notify` crate is not used because version 0.5 lacks abstract sockets.

use std::ffi::OsStr;
use std::io;
use std::os::unix::ffi::OsStrExt;
use std::os::unix::net::UnixDatagram;

use kelson_base::os;

/// Sends a state such as `READY=1`, and logs a failure. Does nothing if `NOTIFY_SOCKET` is unset.
pub(crate) fn notify_service_manager(state: &'static str) {
    if let Some(name) = std::env::var_os("NOTIFY_SOCKET").filter(|name| !name.is_empty())
        && let Err(error) = send_to(&name, state)
    {
        warn(&error, state);
    }
}

fn warn(error: &io::Error, state: &str) {
    tracing::warn!(%error, state, "cannot notify the service manager");
}

/// Sends `state` to a Unix socket. A leading `@` in `name` selects the abstract namespace.
fn send_to(name: &OsStr, state: &'static str) -> io::Result<()> {
    let address = match name.as_bytes().strip_prefix(b"@") {
        Some(name) => os::net::abstract_address(name)?,
        None => os::net::path_address(name.as_ref())?,
    };
    let socket = UnixDatagram::unbound()?;
    socket.set_nonblocking(true)?;
    match socket.send_to_addr(state.as_bytes(), &address) {
        Err(error) if error.kind() == io::ErrorKind::WouldBlock => socket.set_nonblocking(false)?,
        sent => return sent.map(drop),
    }
    // The manager's queue is full. The member must not wait, but without `READY=1` the manager
    // would kill it. A process sends at most two states, which limits the threads.
    let send = move || socket.send_to_addr(state.as_bytes(), &address).map_or_else(|error| warn(&error, state), drop);
    std::thread::Builder::new().name("notify".into()).spawn(send).map(drop)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    #[cfg(target_os = "linux")]
    fn full_socket_neither_blocks_nor_loses_the_state() {
        let directory = tempfile::tempdir().unwrap();
        let path = directory.path().join("notify");
        let socket = UnixDatagram::bind(&path).unwrap();
        let fill = || {
            let sender = UnixDatagram::unbound().unwrap();
            sender.set_nonblocking(true).and_then(|()| sender.send_to(b"", &path))
        };
        while fill().is_ok() {}
        send_to(path.as_os_str(), "READY=1").unwrap();
        while socket.recv(&mut [0; 32]).unwrap() == 0 {}
    }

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
