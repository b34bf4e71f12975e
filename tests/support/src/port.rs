//! Reserves loopback ports for the servers that tests start.

#![allow(dead_code, reason = "each test file uses its part")]

use kelson::testing::Port;
use parking_lot::Mutex;

static HELD: Mutex<Vec<Port>> = Mutex::new(Vec::new());

/// Returns a port that stays reserved until this process exits, even while no server is listening
/// on it.
pub fn free_port() -> u16 {
    let port = Port::reserve().expect("a free port");
    let number = port.number();
    HELD.lock().push(port);
    number
}

/// Returns an HTTP URL on a newly reserved port.
pub fn free_url() -> String {
    format!("http://127.0.0.1:{}", free_port())
}
