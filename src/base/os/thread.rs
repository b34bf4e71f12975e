//! The scheduler state of threads. Called by sled's hang detector.

use std::fs;
use std::path::{Path, PathBuf};

use rustix::process::Pid;

use super::read_kernel_file;

const TASK_DIR: &str = "/proc/self/task";

/// Returns the kernel's ID of the calling thread. The fallback returns `None`.
pub fn id() -> Option<Pid> {
    #[cfg(target_os = "linux")]
    if super::is_linux() {
        return Some(rustix::thread::gettid());
    }
    None
}

/// A thread that other threads can inspect.
#[derive(Clone, Debug)]
pub struct Thread(Option<PathBuf>);

impl Thread {
    /// Returns the calling thread.
    pub fn current() -> Self {
        Self(id().map(|id| Path::new(TASK_DIR).join(id.as_raw_nonzero().to_string())))
    }

    /// Returns the thread's context-switch count if it and all the threads it spawned are blocked
    /// on futexes. Spawned threads are identified by their inherited name. The fallback returns
    /// `None`.
    pub fn context_switches_if_blocked(&self) -> Option<String> {
        let thread = self.0.as_deref()?;
        let status = |thread: &Path| read_kernel_file(thread.join("status"));
        let line = |status: &str, name: &str| Some(status.lines().find(|line| line.starts_with(name))?.to_owned());
        let thread_status = status(thread).filter(|_| is_blocked_on_futex(thread))?;
        let threads = fs::read_dir(TASK_DIR).ok()?.filter_map(|entry| Some(entry.ok()?.path()));
        let name = line(&thread_status, "Name:");
        let mut same_name = threads.filter(|other| status(other).is_some_and(|other| line(&other, "Name:") == name));
        same_name.all(|other| is_blocked_on_futex(&other)).then(|| line(&thread_status, "voluntary_ctxt_switches:"))?
    }
}

fn is_blocked_on_futex(thread: &Path) -> bool {
    read_kernel_file(thread.join("wchan")).is_some_and(|function| function.contains("futex"))
}
