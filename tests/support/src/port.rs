//! Reserves loopback ports for the servers that tests start.

use parking_lot::Mutex;

use crate::operator::instance::Port;

static HELD: Mutex<Vec<Port>> = Mutex::new(Vec::new());

/// Returns a port that stays reserved until this process exits, even while no server is listening
/// on it.
pub fn free_port() -> u16 {
    let port = Port::reserve().expect("a free port");
    let number = port.number;
    HELD.lock().push(port);
    number
}

/// Returns an HTTP URL on a newly reserved port.
pub fn free_url() -> String {
    format!("http://127.0.0.1:{}", free_port())
}
