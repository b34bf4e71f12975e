//! An isolated virtual network for partition tests: one network namespace per machine, connected by
//! a bridge in another namespace. Requires root and Linux's `ip` command.

use std::io;
use std::process::Command;

/// A set of bridged network namespaces, deleted on drop.
pub struct Network {
    names: Vec<String>,
}

impl Network {
    /// Creates the bridge and one namespace per machine.
    ///
    /// # Errors
    /// Returns the failing `ip` command's message if this host cannot create them.
    pub fn new(machines: usize) -> Result<Self, String> {
        let prefix = format!("kelson-{}", std::process::id());
        // On an early return, dropping this deletes the namespaces created so far.
        let mut network = Self { names: Vec::new() };
        let hub = format!("{prefix}-hub");
        network.add(&hub)?;
        ip(&["-n", &hub, "link", "add", "bridge", "type", "bridge"])?;
        ip(&["-n", &hub, "link", "set", "bridge", "up"])?;
        for index in 0..machines {
            let (name, port) = (format!("{prefix}-{index}"), format!("port{index}"));
            network.add(&name)?;
            ip(&["-n", &hub, "link", "add", &port, "type", "veth", "peer", "name", "eth0", "netns", &name])?;
            ip(&["-n", &hub, "link", "set", &port, "master", "bridge", "up"])?;
            ip(&["-n", &name, "address", "add", &format!("{}/24", Self::address(index)), "dev", "eth0"])?;
            ip(&["-n", &name, "link", "set", "lo", "up"])?;
            ip(&["-n", &name, "link", "set", "eth0", "up"])?;
        }
        Ok(network)
    }

    fn add(&mut self, name: &str) -> Result<(), String> {
        ip(&["netns", "add", name])?;
        self.names.push(name.to_owned());
        Ok(())
    }

    /// Returns the name of a machine's namespace.
    pub fn name(&self, index: usize) -> &str {
        // Index 0 is the bridge's namespace.
        &self.names[index + 1]
    }

    /// Returns a machine's IP address.
    pub fn address(index: usize) -> String {
        format!("10.99.0.{}", index + 1)
    }

    /// Takes a machine's link down.
    pub fn cut(&self, index: usize) {
        ip(&["-n", self.name(index), "link", "set", "eth0", "down"]).unwrap();
    }

    /// Brings a machine's link back up.
    pub fn heal(&self, index: usize) {
        ip(&["-n", self.name(index), "link", "set", "eth0", "up"]).unwrap();
    }
}

impl Drop for Network {
    fn drop(&mut self) {
        for name in &self.names {
            if let Err(error) = ip(&["netns", "delete", name]) {
                eprintln!("namespace {name} is left: {error}");
            }
        }
    }
}

/// Moves the calling thread into a network namespace.
#[cfg(target_os = "linux")]
pub(crate) fn enter(name: &str) -> io::Result<()> {
    use std::os::fd::AsFd;

    use rustix::thread::{LinkNameSpaceType, move_into_link_name_space};

    let namespace = std::fs::File::open(format!("/var/run/netns/{name}"))?;
    Ok(move_into_link_name_space(namespace.as_fd(), Some(LinkNameSpaceType::Network))?)
}

#[cfg(not(target_os = "linux"))]
pub(crate) fn enter(_name: &str) -> io::Result<()> {
    Err(io::ErrorKind::Unsupported.into())
}

fn ip(args: &[&str]) -> Result<(), String> {
    let output = Command::new("ip").args(args).output().map_err(|error| format!("ip: {error}"))?;
    match output.status.success() {
        true => Ok(()),
        false => Err(format!("ip {}: {}", args.join(" "), String::from_utf8_lossy(&output.stderr).trim())),
    }
}

/// Returns whether a child process can mount file systems in a namespace of its own. If not, prints
/// that the test is skipped.
pub fn can_mount() -> bool {
    let can = Command::new("unshare").args(["--mount", "true"]).output().is_ok_and(|output| output.status.success());
    if !can {
        eprintln!("skipped: this test needs `unshare --mount`");
    }
    can
}
