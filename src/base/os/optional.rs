//! System calls that kelson can do without, and that common seccomp filters forbid.
//!
//! A filter may kill the process instead of failing the call, and a process cannot read its filter.
//! So under a filter, a call is used only if it has passed the binary's [probe](set_probe). An
//! embedded member has no probe, and then skips all of these calls.

use std::io;
use std::sync::OnceLock;

static PROBE: OnceLock<fn(Call) -> bool> = OnceLock::new();
static IS_SAFE: [OnceLock<bool>; Call::ALL.len()] = [const { OnceLock::new() }; Call::ALL.len()];

/// An optional system call.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Call {
    /// In `@privileged`.
    Lchown,
}

impl Call {
    /// All variants.
    pub const ALL: [Self; 1] = [Self::Lchown];

    /// Returns the kernel's name for the call.
    pub fn name(self) -> &'static str {
        match self {
            Self::Lchown => "lchown",
        }
    }

    /// Returns true if the process survives this call, which may still fail. The first use under a
    /// filter waits for the probe.
    pub fn is_safe(self) -> bool {
        *IS_SAFE[self as usize].get_or_init(|| !may_be_filtered() || PROBE.get().is_some_and(|probe| probe(self)))
    }
}

/// Sets the function that tries a call in another process. Only the first one is kept.
pub fn set_probe(probe: fn(Call) -> bool) {
    PROBE.get_or_init(|| probe);
}

/// Makes this process the subject of a probe: it skips no call, and leaves no core dump.
///
/// # Errors
/// Fails if core dumps cannot be disabled.
pub fn become_probe() -> io::Result<()> {
    set_probe(|_| true);
    #[cfg(target_os = "linux")]
    rustix::process::set_dumpable_behavior(rustix::process::DumpableBehavior::NotDumpable)?;
    Ok(())
}

fn may_be_filtered() -> bool {
    #[cfg(target_os = "linux")]
    if super::is_linux() {
        return rustix::thread::secure_computing_mode() != Ok(rustix::thread::SecureComputingMode::Disabled);
    }
    false
}
