//! Log output to the systemd journal, in its native protocol of one datagram per entry. systemd can
//! also capture standard error, but that loses the log levels.
//!
//! `tracing-journald` is not used because the fields would differ. It sends each event field as a
//! journal field, whereas etcd and kelson put the formatted line in `MESSAGE`.

use std::io::{self, Write};
use std::os::unix::net::UnixDatagram;

/// journald's native socket.
const SOCKET: &str = "/run/systemd/journal/socket";
/// Longer lines are split to fit a datagram. journald splits standard error at the same length.
const MESSAGE_BYTES_MAX: usize = 48 << 10;
/// The syslog priority `LOG_INFO`.
const INFO: u8 = 6;

/// A writer that sends each line as one journal entry.
pub(crate) struct Journal {
    socket: UnixDatagram,
    program: String,
}

impl Journal {
    /// Connects to the journal.
    ///
    /// # Errors
    /// Fails if journald is not running.
    pub(crate) fn open() -> io::Result<Self> {
        Self::connect(SOCKET)
    }

    fn connect(path: &str) -> io::Result<Self> {
        let socket = UnixDatagram::unbound()?;
        socket.connect(path)?;
        let program = std::env::args_os().next().unwrap_or_default();
        let program = std::path::Path::new(&program).file_name().unwrap_or_default().to_string_lossy().into_owned();
        Ok(Self { socket, program })
    }
}

impl Write for Journal {
    fn write(&mut self, lines: &[u8]) -> io::Result<usize> {
        let mut level = INFO;
        for mut rest in String::from_utf8_lossy(lines).lines() {
            // A line without a level continues the previous one.
            level = priority(rest).unwrap_or(level);
            while !rest.is_empty() {
                let message;
                (message, rest) = rest.split_at(rest.floor_char_boundary(MESSAGE_BYTES_MAX));
                let fields = format!("PRIORITY={level}\nSYSLOG_IDENTIFIER={}\nMESSAGE={message}\n", self.program);
                self.socket.send(fields.as_bytes())?;
            }
        }
        Ok(lines.len())
    }

    fn flush(&mut self) -> io::Result<()> {
        Ok(())
    }
}

/// Returns the syslog priority of a log line in JSON or console format.
fn priority(line: &str) -> Option<u8> {
    let level = match line.strip_prefix(r#"{"level":""#) {
        Some(rest) => rest.split('"').next(),
        None => line.split_whitespace().nth(1),
    };
    match level? {
        "debug" => Some(7),
        "info" => Some(INFO),
        "warn" => Some(4),
        "error" => Some(3),
        _ => None,
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Writes a text, and returns the priority and the message of each journal entry.
    fn entries(text: String) -> Vec<(u8, String)> {
        let dir = tempfile::tempdir().unwrap();
        let path = dir.path().join("socket");
        let reader = UnixDatagram::bind(&path).unwrap();
        let mut journal = Journal::connect(path.to_str().unwrap()).unwrap();
        let writer = std::thread::spawn(move || {
            let written = journal.write_all(text.as_bytes());
            journal.socket.send(b"").and(written)
        });
        let (mut entries, mut buffer) = (Vec::new(), vec![0; 2 * MESSAGE_BYTES_MAX]);
        while let length @ 1.. = reader.recv(&mut buffer).unwrap() {
            let fields = std::str::from_utf8(&buffer[..length]).unwrap();
            let field = |name| fields.lines().find_map(|line| line.strip_prefix(name)).unwrap();
            entries.push((field("PRIORITY=").parse().unwrap(), field("MESSAGE=").to_owned()));
        }
        writer.join().unwrap().unwrap();
        entries
    }

    #[test]
    fn each_line_has_the_priority_of_its_level_in_both_formats() {
        let (json, console) = (r#"{"level":"warn","msg":"a"}"#, "2000-01-01T00:00:00Z error b");
        assert_eq!(entries(format!("{json}\n{console}\n")), [(4, json.to_owned()), (3, console.to_owned())]);
    }

    #[test]
    fn a_line_longer_than_a_datagram_is_split() {
        let line = format!("2000-01-01T00:00:00Z error {}", "ä".repeat(500_000));
        let entries = entries(format!("{line}\n"));
        assert!(entries.iter().all(|(priority, _)| *priority == 3));
        assert!(entries.into_iter().map(|(_, message)| message).collect::<String>() == line);
    }
}
