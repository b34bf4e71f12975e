//! SIGBUS handler of a member's process. Installed by `cmd::server`; the library installs no signal
//! handlers.
//!
//! The kernel raises SIGBUS when a mapped page cannot be read: a blob file was truncated, or the
//! disk failed. The handler writes one line to stderr and deletes the index image, so that the next
//! start does not map that file again. The process then dies of the signal.

use std::ffi::CString;
use std::os::unix::ffi::OsStrExt;
use std::path::Path;
use std::sync::OnceLock;

use kelson::internal::base::log_backlog;
use kelson::internal::storage::blob_store::IMAGE;

/// Time for which the handler waits for space in a full stderr pipe.
const STDERR_TIMEOUT_MS: libc::c_int = 100;

/// The log line and the path of the image. A signal handler must not allocate.
static PREPARED: OnceLock<(String, CString)> = OnceLock::new();

/// Installs the handler for the member in `data_dir`.
#[expect(unsafe_code, reason = "SIGBUS is synchronous, so it cannot be handled on another thread")]
pub fn install(data_dir: &Path) {
    let dir = data_dir.join("member/state/records");
    // A path that contains a NUL byte cannot be a data directory.
    let Ok(image) = CString::new(dir.join(IMAGE).as_os_str().as_bytes()) else { return };
    let message = "SIGBUS: a memory-mapped file is truncated or unreadable, most likely a blob file; exiting. Check \
                   the disk. The next start rebuilds the state without the index image";
    let line = serde_json::json!({ "level": "error", "msg": message, "dir": dir.to_string_lossy() });
    PREPARED.get_or_init(|| (format!("{line}\n"), image));
    // SAFETY: the handler calls only async-signal-safe functions.
    if unsafe { libc::signal(libc::SIGBUS, handle as extern "C" fn(libc::c_int) as libc::sighandler_t) }
        == libc::SIG_ERR
    {
        tracing::warn!(error = %std::io::Error::last_os_error(), "failed to install the SIGBUS handler");
    }
}

#[expect(unsafe_code, reason = "only raw system calls are async-signal-safe")]
extern "C" fn handle(signal: libc::c_int) {
    // SAFETY: these calls are async-signal-safe, and both buffers live as long as the process.
    unsafe {
        if let Some((line, image)) = PREPARED.get() {
            log_backlog::flush(log_backlog::EXIT_TIMEOUT);
            libc::unlink(image.as_ptr());
            let mut stderr = libc::pollfd { fd: libc::STDERR_FILENO, events: libc::POLLOUT, revents: 0 };
            if libc::poll(&raw mut stderr, 1, STDERR_TIMEOUT_MS) == 1 {
                libc::write(libc::STDERR_FILENO, line.as_ptr().cast(), line.len());
            }
        }
        libc::signal(signal, libc::SIG_DFL);
        libc::raise(signal);
    }
}
