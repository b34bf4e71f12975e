//! Host names for members, and a `getaddrinfo` that the `slow-resolver` nemesis can delay.
//!
//! The function is preloaded into the members and sends no query, so the host's resolver is neither
//! used nor changed.

use std::io;
use std::net::SocketAddr;
use std::process::Command;
use std::time::Duration;

const SUFFIX: &str = ".jepsen.test";
const LIBRARY: &str = "preload.so";
/// The file that holds the delay in milliseconds.
const DELAY: &str = "delay";
/// The file that grows by one byte per delayed lookup.
const COUNT: &str = "count";

/// Returns the host name that resolves to an IPv4 address.
pub fn host_name(address: &str) -> String {
    format!("{}{SUFFIX}", address.replace('.', "-"))
}

/// Resolves `host:port` for the harness itself. Returns `None` unless the host is a [`host_name`].
pub fn resolve(authority: &str) -> Option<SocketAddr> {
    let (host, port) = authority.split_once(SUFFIX)?;
    format!("{}{port}", host.replace('-', ".")).parse().ok()
}

/// The compiled library and its control files.
pub struct Resolver(tempfile::TempDir);

impl Resolver {
    /// Compiles the library. Fails without `cc`.
    pub fn build() -> io::Result<Self> {
        let resolver = Self(tempfile::Builder::new().prefix("jepsen-").tempdir()?);
        let source = resolver.path("preload.c");
        std::fs::write(&source, include_str!("preload.c"))?;
        let output = Command::new("cc")
            .arg("-std=gnu23")
            .args(["-shared", "-fPIC", &format!("-DSUFFIX={SUFFIX:?}"), "-o", &resolver.library(), &source, "-ldl"])
            .output()
            .map_err(|error| io::Error::new(error.kind(), format!("cc: {error}")))?;
        if !output.status.success() {
            return Err(io::Error::other(format!("cc: {}", String::from_utf8_lossy(&output.stderr).trim())));
        }
        Ok(resolver)
    }

    fn path(&self, name: &str) -> String {
        self.0.path().join(name).display().to_string()
    }

    /// Returns the path for `LD_PRELOAD`.
    pub fn library(&self) -> String {
        self.path(LIBRARY)
    }

    /// Returns the other variables that a member needs.
    pub fn environment(&self) -> [(String, String); 3] {
        [
            ("JEPSEN_RESOLVER_DELAY".into(), self.path(DELAY)),
            ("JEPSEN_RESOLVER_COUNT".into(), self.path(COUNT)),
            // Go bypasses the C library by default.
            ("GODEBUG".into(), "netdns=cgo".into()),
        ]
    }

    /// Delays every lookup until [`Resolver::heal`].
    pub fn slow(&self, delay: Duration) -> io::Result<()> {
        std::fs::write(self.path(COUNT), "")?;
        std::fs::write(self.path(DELAY), delay.as_millis().to_string())
    }

    /// Ends the delay and returns the number of lookups that it affected.
    pub fn heal(&self) -> io::Result<u64> {
        std::fs::remove_file(self.path(DELAY))?;
        Ok(std::fs::metadata(self.path(COUNT))?.len())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_member_names_resolve() {
        assert_eq!(resolve(&format!("{}:2380", host_name("127.0.1.2"))), Some(([127, 0, 1, 2], 2380).into()));
        assert_eq!(resolve("localhost:2380"), None);
    }
}
