//! A blocking client for the JSON gateway of kelson and etcd.

use std::io::{ErrorKind, Read, Write};
use std::net::{Ipv4Addr, TcpStream};
use std::time::Duration;

use serde_json::Value;

use super::model::State;

/// The pause between two polls of a socket or a process.
pub const POLL: Duration = Duration::from_millis(10);
const RESPONSE_BYTES_MAX: usize = 64 << 20;

/// Sends one request. `give_up` is called for each [`POLL`] that passes without a response.
pub fn call(port: u16, path: &str, body: &str, give_up: &mut dyn FnMut() -> bool) -> Result<Value, String> {
    let failed = |error: std::io::Error| error.to_string();
    let is_timeout = |error: &std::io::Error| matches!(error.kind(), ErrorKind::WouldBlock | ErrorKind::Interrupted);
    let mut stream = TcpStream::connect((Ipv4Addr::LOCALHOST, port)).map_err(failed)?;
    stream.set_read_timeout(Some(POLL)).and_then(|()| stream.set_write_timeout(Some(POLL))).map_err(failed)?;
    // HTTP/1.0, so that the response ends with the connection and is never chunked.
    let request =
        format!("POST /v3/{path} HTTP/1.0\r\nHost: 127.0.0.1\r\nContent-Length: {}\r\n\r\n{body}", body.len());
    let (mut unsent, mut response, mut buffer) = (request.as_bytes(), Vec::new(), [0; 16 << 10]);
    while response.len() < RESPONSE_BYTES_MAX {
        match if unsent.is_empty() { stream.read(&mut buffer) } else { stream.write(unsent) } {
            Ok(0) => return parse(&response),
            Ok(count) if unsent.is_empty() => response.extend_from_slice(&buffer[..count]),
            Ok(count) => unsent = &unsent[count..],
            Err(error) if !is_timeout(&error) => return Err(failed(error)),
            Err(_) if give_up() => return Err("no response".to_owned()),
            Err(_) => {}
        }
    }
    Err("the response is too large".to_owned())
}

fn parse(response: &[u8]) -> Result<Value, String> {
    let text = String::from_utf8_lossy(response);
    let (headers, body) = text.split_once("\r\n\r\n").ok_or("the connection was closed")?;
    match headers.split(' ').nth(1) {
        Some("200") => serde_json::from_str(body).map_err(|error| error.to_string()),
        _ => Err(body.trim().to_owned()),
    }
}

/// Reads all keys with a linearizable Range, and then the leases.
pub fn read_state(port: u16, give_up: &mut dyn FnMut() -> bool) -> Result<State, String> {
    let range = call(port, "kv/range", r#"{"key":"AA==","range_end":"AA=="}"#, give_up)?;
    Ok(State::from_responses(&range, &call(port, "lease/leases", "{}", give_up)?))
}
