//! Finds git's log of what was checked out here, from whose last line the program has its commit: see `src/bin/kelson/process/build_info.rs`.
//!
//! The commit itself is not looked up here. Whenever this script runs again the library is compiled again, so it runs once; a file
//! that the program includes is watched for the program alone.

use std::path::{Path, PathBuf};
use std::{env, fs, io};

fn main() -> io::Result<()> {
    println!("cargo::rerun-if-changed=build.rs");
    let log = match checkout() {
        Some(Checkout { log, witness }) => {
            println!("cargo::rerun-if-changed={}", witness.display());
            // As seen from the file that includes it, so that a checkout may be moved.
            Path::new("../../../..").join(log)
        }
        None => {
            let empty = Path::new(&env::var_os("OUT_DIR").ok_or(io::ErrorKind::NotFound)?).join("no-checkout");
            fs::write(&empty, "")?;
            empty
        }
    };
    println!("cargo::rustc-env=KELSON_HEAD_LOG={}", log.display());
    Ok(())
}

struct Checkout {
    log: PathBuf,
    /// A file that git leaves alone, and that goes when the repository does.
    witness: &'static Path,
}

/// Only one whose root is this package: a repository further up is somebody else's.
fn checkout() -> Option<Checkout> {
    // In a second working tree, and in a submodule, `.git` is a file that names the directory.
    let named = fs::read_to_string(".git").unwrap_or_default();
    let log = Path::new(named.strip_prefix("gitdir: ").map_or(".git", str::trim_end)).join("logs/HEAD");
    let witness = [".git", ".git/description", ".git/config"].map(Path::new).into_iter().find(|path| path.is_file())?;
    log.is_file().then_some(Checkout { log, witness })
}
