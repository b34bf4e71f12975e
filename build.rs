//! Rejects unsupported targets, and locates git's `HEAD` reflog. The binary takes its commit hash
//! from the last line; see `src/bin/kelson/build_info.rs`.
//!
//! This script does not read the commit, because every rerun recompiles the library. The binary
//! includes the reflog instead, so a new commit recompiles only the binary.

use std::path::{Path, PathBuf};
use std::{env, fs, io};

fn main() -> io::Result<()> {
    println!("cargo::rerun-if-changed=build.rs");
    if env::var_os("CARGO_CFG_UNIX").is_none() {
        // Cargo.toml gives other targets no dependencies, so this is the first and only error.
        println!("cargo::error=kelson supports only Linux and macOS. On Windows, use WSL 2 or a container.");
        return Ok(());
    }
    let out = PathBuf::from(env::var_os("OUT_DIR").ok_or(io::ErrorKind::NotFound)?);
    let log = match checkout() {
        Some(Checkout { log, witness }) => {
            println!("cargo::rerun-if-changed={}", witness.display());
            // Relative to `build_info.rs`, so that the checkout can be moved.
            Path::new("../../..").join(log)
        }
        None => {
            let empty = out.join("no-checkout");
            fs::write(&empty, "")?;
            empty
        }
    };
    println!("cargo::rustc-env=KELSON_HEAD_LOG={}", log.display());
    Ok(())
}

struct Checkout {
    log: PathBuf,
    /// A file that commits do not modify. Deleting the repository removes it and reruns this
    /// script.
    witness: &'static Path,
}

/// Finds the checkout rooted at this package. An enclosing repository belongs to another project.
fn checkout() -> Option<Checkout> {
    // In a linked worktree or a submodule, `.git` is a file that names the git directory.
    let named = fs::read_to_string(".git").unwrap_or_default();
    let log = Path::new(named.strip_prefix("gitdir: ").map_or(".git", str::trim_end)).join("logs/HEAD");
    let witness = [".git", ".git/description", ".git/config"].map(Path::new).into_iter().find(|path| path.is_file())?;
    log.is_file().then_some(Checkout { log, witness })
}
