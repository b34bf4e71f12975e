//! Network namespaces: one for the harness, which contains a bridge, and one for each member.
//!
//! The namespaces are anonymous and disappear with their last process, so nothing leaks even if the
//! harness is killed. Their addresses are not visible from outside.

use std::io::{self, Write};
use std::os::unix::process::CommandExt;
use std::process::{Child, Command, Stdio};
use std::time::{Duration, Instant};

/// Environment variable that marks the re-executed process.
const IN_NAMESPACE_VARIABLE: &str = "JEPSEN_IN_NAMESPACE";
/// The /24 prefix of the cluster's network. Members start at host 1 and the harness has the last
/// address.
const NETWORK: &str = "198.18.0";
const HARNESS: u32 = 254;
/// The bridge that joins the members' veth pairs.
const BRIDGE: &str = "jepsen0";
/// Time allowed for a holder process to enter its new namespace.
const HOLDER_TIMEOUT: Duration = Duration::from_secs(5);

/// Returns true if this process has entered its own namespace.
pub fn is_in_namespace() -> bool {
    std::env::var_os(IN_NAMESPACE_VARIABLE).is_some()
}

/// Re-executes the harness in a new network namespace. Returns only on failure.
pub fn enter() -> io::Result<!> {
    let program = std::env::current_exe()?;
    Err(Command::new("unshare")
        .args(["--net", "--"])
        .arg(program)
        .args(std::env::args_os().skip(1))
        .env(IN_NAMESPACE_VARIABLE, "1")
        .exec())
}

/// Returns a member's IP address.
pub fn address(member: u32) -> String {
    format!("{NETWORK}.{}", member + 1)
}

/// Returns the source IP address of all clients.
pub fn clients_address() -> String {
    format!("{NETWORK}.{HARNESS}")
}

/// Returns the name of the bridge end of a member's veth pair.
pub fn veth_name(member: u32) -> String {
    format!("jepsen-m{member}")
}

/// Runs a command and returns its stdout. A non-zero exit status is an error.
pub fn tool(name: &str, arguments: &[&str], input: &str) -> io::Result<String> {
    let mut child = Command::new(name)
        .args(arguments)
        .stdin(Stdio::piped())
        .stdout(Stdio::piped())
        .stderr(Stdio::piped())
        .spawn()
        .map_err(|error| io::Error::new(error.kind(), format!("{name}: {error}")))?;
    // The input fits in the pipe buffer, so this write cannot block.
    child.stdin.take().ok_or(io::ErrorKind::BrokenPipe)?.write_all(input.as_bytes())?;
    let output = child.wait_with_output()?;
    if output.status.success() {
        return Ok(String::from_utf8_lossy(&output.stdout).into_owned());
    }
    let said = String::from_utf8_lossy(&output.stderr).trim().to_owned();
    Err(io::Error::other(format!("{name} {}: {said}", arguments.join(" "))))
}

/// The members' namespaces, each kept alive by a sleeping holder process.
pub struct Namespaces(Vec<Child>);

impl Namespaces {
    /// Creates the bridge, namespaces and veth pairs, and assigns addresses.
    pub fn new(members: u32) -> io::Result<Self> {
        let harness = format!("{}/24", clients_address());
        tool("ip", &["link", "set", "lo", "up"], "")?;
        tool("ip", &["link", "add", BRIDGE, "type", "bridge"], "")?;
        tool("ip", &["address", "add", &harness, "dev", BRIDGE], "")?;
        tool("ip", &["link", "set", BRIDGE, "up"], "")?;
        let mut spaces = Self(Vec::new());
        for member in 0..members {
            let mut command = Command::new("setpriv");
            command.args(["--pdeathsig", "KILL", "--", "unshare", "--net", "--", "sleep", "infinity"]);
            // Ctrl-C must not reach the holder, or its veth pair is gone before `drop` deletes it.
            command.process_group(0);
            spaces.0.push(command.stdin(Stdio::null()).spawn()?);
            spaces.connect(member)?;
        }
        Ok(spaces)
    }

    fn connect(&self, member: u32) -> io::Result<()> {
        let pid = self.0[member as usize].id().to_string();
        let own = std::fs::read_link("/proc/self/ns/net")?;
        let started = Instant::now();
        while std::fs::read_link(format!("/proc/{pid}/ns/net"))? == own {
            if started.elapsed() > HOLDER_TIMEOUT {
                return Err(io::Error::other("timed out waiting for `unshare` to create a network namespace"));
            }
            std::thread::sleep(Duration::from_millis(2));
        }
        let (veth_name, address) = (veth_name(member), format!("{}/24", address(member)));
        tool("ip", &["link", "add", &veth_name, "type", "veth", "peer", "name", "eth0", "netns", &pid], "")?;
        tool("ip", &["link", "set", &veth_name, "master", BRIDGE, "up"], "")?;
        let inside = self.namespace_prefix(member);
        let within = |arguments: &[&str]| {
            let words: Vec<&str> = inside[1..].iter().map(String::as_str).chain(arguments.iter().copied()).collect();
            tool(&inside[0], &words, "").map(drop)
        };
        within(&["ip", "link", "set", "lo", "up"])?;
        within(&["ip", "address", "add", &address, "dev", "eth0"])?;
        within(&["ip", "link", "set", "eth0", "up"])
    }

    /// Returns the command prefix that runs a process in a member's namespace.
    pub fn namespace_prefix(&self, member: u32) -> Vec<String> {
        let pid = self.0[member as usize].id();
        vec!["nsenter".into(), format!("--net=/proc/{pid}/ns/net"), "--".into()]
    }
}

impl Drop for Namespaces {
    fn drop(&mut self) {
        // The kernel removes a dead namespace's veth pairs asynchronously. Delete them now so that
        // the next cluster can reuse the names.
        let cables = (0..self.0.len() as u32).map(veth_name);
        for link in cables.chain([BRIDGE.to_owned()]) {
            if let Err(error) = tool("ip", &["link", "delete", &link], "") {
                eprintln!("jepsen: {error}");
            }
        }
        for child in &mut self.0 {
            if let Err(error) = child.kill().and_then(|()| child.wait()) {
                eprintln!("jepsen: cannot stop a namespace holder process: {error}");
            }
        }
    }
}
