//! Memory accounting on macOS, for which POSIX has no call. Called by `memory`.

/// The memory of this process.
pub struct Memory {
    /// Dirty and compressed pages, which the kernel cannot discard.
    pub(crate) footprint_bytes: u64,
    /// All resident pages, including those of mapped files.
    pub resident_bytes: u64,
}

/// Returns `None` if the kernel rejects the call, as it may in a sandbox.
#[expect(unsafe_code, reason = "proc_pid_rusage has no safe wrapper")]
pub fn memory() -> Option<Memory> {
    // SAFETY: the structure holds only integers, and is the one that `RUSAGE_INFO_V2` fills.
    let (status, info) = unsafe {
        let mut info: libc::rusage_info_v2 = std::mem::zeroed();
        let status = libc::proc_pid_rusage(libc::getpid(), libc::RUSAGE_INFO_V2, (&raw mut info).cast());
        (status, info)
    };
    (status == 0).then_some(Memory { footprint_bytes: info.ri_phys_footprint, resident_bytes: info.ri_resident_size })
}
