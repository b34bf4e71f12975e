//! A member runs no other programs. Called by `main` before it starts one.
//!
//! sled runs `sync` twice whenever it is opened, which waits until the whole machine has written all that anybody has left to write, to
//! whatever disk. What it needs of that, `storage/sled` does itself; and where it finds no such program, it goes on.

/// Lets this process find no program by its name. To be called while it has one thread.
#[expect(unsafe_code, reason = "sled has no option for this, and set_var is unsafe in a multithreaded process")]
pub fn disable_path_lookup() {
    // Without the variable the C library would look where programs usually are.
    // SAFETY: no other thread runs yet.
    unsafe { std::env::set_var("PATH", "/dev/null") }
}
