//! Kills a member that passes its memory limit, as a container would. It samples anonymous memory,
//! because the kernel can reclaim the page cache.

use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::sync::{Arc, OnceLock};
use std::thread::JoinHandle;
use std::time::Duration;

use rustix::process::Signal;

use super::{MEMORY_LIMIT_BYTES, MIB};
use crate::cluster::Cluster;

const SAMPLE_INTERVAL: Duration = Duration::from_millis(10);

/// The sampling thread. It exits on drop.
pub struct Watchdog {
    shared: Arc<Shared>,
    thread: Option<JoinHandle<()>>,
}

#[derive(Default)]
struct Shared {
    is_stopped: AtomicBool,
    peak_bytes: AtomicU64,
    first_kill: OnceLock<String>,
}

impl Watchdog {
    pub fn start(cluster: Arc<Cluster>) -> Self {
        let shared = Arc::new(Shared::default());
        let for_thread = shared.clone();
        Self { shared, thread: Some(std::thread::spawn(move || watch(&cluster, &for_thread))) }
    }

    /// Returns the highest sample of any member since the last call.
    pub fn take_peak_bytes(&self) -> u64 {
        self.shared.peak_bytes.swap(0, Ordering::Relaxed)
    }

    /// Describes the first kill, if there was one.
    pub fn first_kill(&self) -> Option<&String> {
        self.shared.first_kill.get()
    }
}

impl Drop for Watchdog {
    fn drop(&mut self) {
        self.shared.is_stopped.store(true, Ordering::Relaxed);
        if let Some(thread) = self.thread.take() {
            thread.join().expect("the watchdog panicked");
        }
    }
}

fn watch(cluster: &Cluster, shared: &Shared) {
    while !shared.is_stopped.load(Ordering::Relaxed) {
        for member in 0..cluster.size() {
            let Some(bytes) = used_bytes(cluster, member) else { continue };
            shared.peak_bytes.fetch_max(bytes, Ordering::Relaxed);
            if bytes > MEMORY_LIMIT_BYTES {
                // The reason comes first, so that the exit is never seen without it.
                shared.first_kill.get_or_init(|| {
                    format!("member {member} passed its memory limit and was killed at {} MiB", bytes.div_ceil(MIB))
                });
                if let Err(error) = cluster.signal(member, Signal::KILL) {
                    eprintln!("jepsen: cannot kill member {member}: {error}");
                }
            }
        }
        std::thread::sleep(SAMPLE_INTERVAL);
    }
}

/// Returns a member's anonymous memory, resident or swapped, or `None` if it is not running.
pub fn used_bytes(cluster: &Cluster, member: u32) -> Option<u64> {
    let status = std::fs::read_to_string(format!("/proc/{}/status", cluster.pid(member)?)).ok()?;
    let kib = |field: &str| status.split_once(field)?.1.split_whitespace().next()?.parse::<u64>().ok();
    Some((kib("RssAnon:")? + kib("VmSwap:").unwrap_or(0)) << 10)
}
