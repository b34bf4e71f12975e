//! `jepsen doctor`: checks the harness's prerequisites, testing them where that is harmless. For
//! each missing one it prints the impact and the fix.

use std::os::unix::fs::{FileExt, OpenOptionsExt};
use std::path::Path;
use std::process::{Command, Stdio};
use std::time::Instant;

use crate::chaosfs::{ChaosFs, Directories};
use crate::locate::binary_of;
use crate::resolver::Resolver;
use crate::verdict::Verdict;

/// A prerequisite and the result of checking it.
struct Prerequisite {
    name: &'static str,
    status: Result<String, String>,
    without: &'static str,
    /// Instructions for satisfying the prerequisite.
    install: &'static str,
}

/// Prints all checks. Returns valid if power cuts are possible, and inconclusive otherwise.
pub fn run() -> Verdict {
    let abilities = [
        Prerequisite {
            name: "root",
            status: root(),
            without: "mounts and namespaces are unavailable; `kill` and `faults --only torn-tail …` still work",
            install: "run jepsen as root",
        },
        Prerequisite {
            name: "fuse",
            status: fuse(),
            without: "`power-cut` and disk faults are unavailable; `kill` still works on a real directory",
            install: "modprobe fuse; in a container: --device /dev/fuse --cap-add SYS_ADMIN",
        },
        Prerequisite {
            name: "setpriv",
            status: file("/usr/bin/setpriv"),
            without: "servers keep running if the harness is killed with SIGKILL",
            install: "apt-get install util-linux",
        },
        Prerequisite {
            name: "network namespaces",
            status: namespaces(),
            without: "members run on 127.0.0.0/8 behind proxies, which delay traffic but cannot drop packets",
            install: "apt-get install iproute2 nftables util-linux, and run as root",
        },
        Prerequisite {
            name: "netem",
            status: netem(),
            without: "`slow` only limits bandwidth (tc tbf), without duplication or reordering; `loss` still works \
                 through nftables",
            install: "apt-get install iproute2; modprobe sch_netem, if the kernel provides it",
        },
        Prerequisite {
            name: "cgroup",
            status: cgroup(),
            without: "memory limits, CPU quotas and I/O throttling are unavailable",
            install: "mount -t cgroup2 none /sys/fs/cgroup",
        },
        Prerequisite {
            name: "faketime",
            status: faketime(),
            without: "the `clock` fault is unavailable (it affects only dynamically linked servers, so not etcd)",
            install: "apt-get install libfaketime",
        },
        Prerequisite {
            name: "cc",
            status: resolver(),
            without: "the `slow-resolver` fault is unavailable (it affects only dynamically linked servers)",
            install: "apt-get install build-essential",
        },
        Prerequisite {
            name: "etcd",
            status: binary_of("etcd").map(|path| path.display().to_string()).map_err(|error| error.to_string()),
            without: "`--target etcd` and comparisons with etcd are unavailable",
            install: "see the error above",
        },
    ];
    for ability in &abilities {
        match &ability.status {
            Ok(detail) => println!("yes  {:<20} {detail}", ability.name),
            Err(why) => {
                println!("no   {:<20} {why}", ability.name);
                println!("     {:<20} impact: {}", "", ability.without);
                println!("     {:<20} fix: {}", "", ability.install);
            }
        }
    }
    let power_cuts = abilities.iter().take(2).all(|ability| ability.status.is_ok());
    if power_cuts { Verdict::Valid } else { Verdict::Inconclusive }
}

fn root() -> Result<String, String> {
    let user = rustix::process::geteuid();
    if user.is_root() { Ok("uid 0".into()) } else { Err(format!("uid {}", user.as_raw())) }
}

fn file(path: &str) -> Result<String, String> {
    if Path::new(path).exists() { Ok(path.into()) } else { Err(format!("{path} not found")) }
}

/// Mounts chaosfs and checks that a power cut loses an unsynced write.
fn fuse() -> Result<String, String> {
    file("/dev/fuse")?;
    let text = |error: std::io::Error| error.to_string();
    let dir = tempfile::tempdir().map_err(text)?;
    let mut fs = ChaosFs::mount(dir.path(), Directories::Strict).map_err(text)?;
    std::fs::write(dir.path().join("file"), "forgotten").map_err(text)?;
    let cut = fs.power_cut(0.0, 1).map_err(text)?;
    let speed = synchronous_writes_per_second(dir.path()).map_err(text)?;
    let gone = !dir.path().join("file").exists();
    if gone && cut.pages_lost == 1 {
        Ok(format!("a test power cut lost its unsynced page as expected; {speed} synchronous writes/s"))
    } else {
        Err(format!("{cut:?}"))
    }
}

/// Checks that chaosfs is usable by mounting and unmounting it.
pub fn chaosfs() -> Result<(), String> {
    root()?;
    file("/dev/fuse")?;
    let text = |error: std::io::Error| error.to_string();
    let dir = tempfile::tempdir().map_err(text)?;
    ChaosFs::mount(dir.path(), Directories::Strict).map(drop).map_err(text)
}

/// Measures single-threaded 4 KiB `O_DSYNC` writes, the access pattern of a WAL.
fn synchronous_writes_per_second(dir: &Path) -> std::io::Result<u64> {
    const WRITES: u64 = 5000;
    let mut options = std::fs::File::options();
    let flags = rustix::fs::OFlags::DSYNC.bits() as i32;
    let file = options.write(true).create(true).truncate(true).custom_flags(flags).open(dir.join("speed"))?;
    let started = Instant::now();
    for write in 0..WRITES {
        file.write_all_at(&[1; 4096], write % 1000 * 4096)?;
    }
    Ok((WRITES as f64 / started.elapsed().as_secs_f64()) as u64)
}

/// Runs a command and returns the first line of its stdout, or of its stderr on failure.
fn tool(name: &str, arguments: &[&str]) -> Result<String, String> {
    let run = Command::new(name).args(arguments).stdin(Stdio::null()).output();
    match run {
        Ok(output) if output.status.success() => {
            Ok(String::from_utf8_lossy(&output.stdout).lines().next().unwrap_or(name).to_owned())
        }
        Ok(output) => {
            Err(String::from_utf8_lossy(&output.stderr).lines().next().unwrap_or("the command failed").to_owned())
        }
        Err(error) => Err(format!("{name}: {error}")),
    }
}

/// Tests the tools for network namespaces in a temporary namespace. `JEPSEN_NETWORK=loopback`
/// forces this check to fail.
pub fn namespaces() -> Result<String, String> {
    if std::env::var("JEPSEN_NETWORK").is_ok_and(|network| network == "loopback") {
        return Err("JEPSEN_NETWORK=loopback".into());
    }
    let script = "ip link add jepsen-try type bridge && setpriv --version && nsenter --version && \
                  nft 'add table bridge try; add chain bridge try pre { type filter hook prerouting priority 0; }; \
                  add rule bridge try pre numgen random mod 100 < 5 counter drop'";
    tool("unshare", &["--net", "sh", "-c", script]).map(|_| "bridge and nftables packet filtering work".into())
}

fn netem() -> Result<String, String> {
    let script = "ip link set lo up && tc qdisc add dev lo root netem delay 1ms";
    tool("unshare", &["--net", "sh", "-c", script]).map(|_| "tc netem".into())
}

fn cgroup() -> Result<String, String> {
    if Path::new("/sys/fs/cgroup/cgroup.controllers").exists() {
        return Ok("v2".into());
    }
    file("/sys/fs/cgroup/memory").map(|_| "v1".into())
}

/// Checks that the library of the `slow-resolver` fault compiles.
pub fn resolver() -> Result<String, String> {
    Resolver::build().map(|_| "the slow resolver compiles".into()).map_err(|error| error.to_string())
}

/// Returns the path of libfaketime if it is installed.
pub fn faketime() -> Result<String, String> {
    const LIBRARY_PATHS: [&str; 3] = [
        "/usr/lib/x86_64-linux-gnu/faketime/libfaketime.so.1",
        "/usr/lib/aarch64-linux-gnu/faketime/libfaketime.so.1",
        "/usr/lib/faketime/libfaketime.so.1",
    ];
    LIBRARY_PATHS
        .into_iter()
        .find(|path| Path::new(path).exists())
        .map(Into::into)
        .ok_or_else(|| "libfaketime not found".into())
}
