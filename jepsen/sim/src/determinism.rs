//! Makes the process deterministic by overriding libc's sources of randomness and time.
//!
//! Hash maps, election timeouts and tokio's scheduling depend on `getrandom`, the HTTP `Date`
//! header on `clock_gettime`, and the data directory's lock file on `getpid`. This module defines
//! symbols with those names for the whole binary. They forward to the kernel until [`begin`] is
//! called.

use std::cell::Cell;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::time::Duration;

use libc::{c_int, c_long, c_uint, c_void, clockid_t, size_t, ssize_t, timespec};

/// Unix time at which every simulation starts. The value is arbitrary.
pub const EPOCH_SECONDS: u64 = 1_800_000_000;

static IS_ACTIVE: AtomicBool = AtomicBool::new(false);
static SEED: AtomicU64 = AtomicU64::new(0);
static NANOS: AtomicU64 = AtomicU64::new(0);

thread_local! {
    /// The position in the random stream. Per thread, so that a helper thread cannot shift it.
    static OFFSET: Cell<u64> = const { Cell::new(0) };
}

/// Switches to seeded randomness and simulated time. Existing threads keep their random state, such
/// as hash map keys, so the simulation must run on a thread spawned after this call.
pub fn begin(seed: u64) {
    SEED.store(seed, Ordering::SeqCst);
    IS_ACTIVE.store(true, Ordering::SeqCst);
}

/// Sets the simulated time that `clock_gettime` reports.
pub fn set_elapsed(elapsed: Duration) {
    NANOS.store(elapsed.as_nanos() as u64, Ordering::SeqCst);
}

/// Returns the next SplitMix64 output.
fn next() -> u64 {
    OFFSET.set(OFFSET.get().wrapping_add(0x9e37_79b9_7f4a_7c15));
    let mut mixed = SEED.load(Ordering::SeqCst).wrapping_add(OFFSET.get());
    mixed = (mixed ^ (mixed >> 30)).wrapping_mul(0xbf58_476d_1ce4_e5b9);
    mixed = (mixed ^ (mixed >> 27)).wrapping_mul(0x94d0_49bb_1331_11eb);
    mixed ^ (mixed >> 31)
}

/// Overrides `getrandom(2)`.
///
/// # Safety
/// `buffer` must be valid for writes of `len` bytes.
#[unsafe(no_mangle)]
unsafe extern "C" fn getrandom(buffer: *mut c_void, len: size_t, flags: c_uint) -> ssize_t {
    if !IS_ACTIVE.load(Ordering::SeqCst) {
        // SAFETY: the caller's arguments are forwarded unchanged to the equivalent system call.
        return unsafe { libc::syscall(libc::SYS_getrandom, buffer, len, flags) as ssize_t };
    }
    // SAFETY: the caller guarantees that `buffer` is valid for `len` bytes.
    let bytes = unsafe { std::slice::from_raw_parts_mut(buffer.cast::<u8>(), len) };
    for chunk in bytes.chunks_mut(8) {
        chunk.copy_from_slice(&next().to_le_bytes()[..chunk.len()]);
    }
    len as ssize_t
}

/// Overrides `clock_gettime(2)`.
///
/// # Safety
/// `time` must point to a writable `timespec`.
#[unsafe(no_mangle)]
unsafe extern "C" fn clock_gettime(clock: clockid_t, time: *mut timespec) -> c_int {
    if !IS_ACTIVE.load(Ordering::SeqCst) {
        // SAFETY: the caller's arguments are forwarded unchanged to the equivalent system call.
        return unsafe { libc::syscall(libc::SYS_clock_gettime, clock as c_long, time) as c_int };
    }
    let nanos = NANOS.load(Ordering::SeqCst);
    let now = timespec {
        tv_sec: (EPOCH_SECONDS + nanos / 1_000_000_000) as libc::time_t,
        tv_nsec: (nanos % 1_000_000_000) as c_long,
    };
    // SAFETY: the caller guarantees that `time` is valid for writes.
    unsafe { time.write(now) };
    0
}

/// Overrides `getpid(2)`, because the PID is written to the data directory's lock file.
#[unsafe(no_mangle)]
extern "C" fn getpid() -> libc::pid_t {
    if IS_ACTIVE.load(Ordering::SeqCst) {
        return 1;
    }
    // SAFETY: the call has no arguments and cannot fail.
    unsafe { libc::syscall(libc::SYS_getpid) as libc::pid_t }
}
