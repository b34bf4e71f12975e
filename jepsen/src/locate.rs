//! Finds the servers' binaries and the default output directory, inside or outside a checkout.

use std::io;
use std::path::{Path, PathBuf};

/// Returns the checkout that contains this program or the working directory.
fn checkout() -> Option<PathBuf> {
    let root =
        |start: PathBuf| start.ancestors().find(|dir| dir.join("jepsen/Cargo.toml").exists()).map(Path::to_owned);
    [std::env::current_exe(), std::env::current_dir()].into_iter().flatten().find_map(root)
}

/// Resolves a path relative to the checkout, or else to the working directory.
pub fn in_checkout(path: &str) -> PathBuf {
    checkout().unwrap_or_default().join(path)
}

/// Returns the directory for runs without `--out`.
pub fn runs() -> PathBuf {
    checkout().map_or("runs".into(), |root| root.join("jepsen/runs"))
}

/// Resolves `kelson`, `etcd`, another command or a path to an executable.
pub fn binary_of(target: &str) -> io::Result<PathBuf> {
    let candidates = candidates(target, checkout(), |name| std::env::var_os(name).map(PathBuf::from));
    if let Some(found) = candidates.iter().find(|path| path.is_file()) {
        return found.canonicalize();
    }
    let on_path = if candidates.len() > 1 { " or on PATH" } else { "" };
    let advice = match target {
        "etcd" => "; install it from https://github.com/etcd-io/etcd/releases, or set KELSON_PEERS to its directory",
        "kelson" => "; pass a server with --binary, or run `cargo build --release` in kelson's checkout",
        _ => "",
    };
    Err(io::Error::new(io::ErrorKind::NotFound, format!("no binary at {}{on_path}{advice}", candidates[0].display())))
}

/// Returns the places to try in order, at least one.
fn candidates(target: &str, checkout: Option<PathBuf>, variable: impl Fn(&str) -> Option<PathBuf>) -> Vec<PathBuf> {
    let home = variable("HOME").unwrap_or_default();
    if target.contains('/') {
        return vec![target.strip_prefix("~/").map_or(target.into(), |rest| home.join(rest))];
    }
    let first = match (target, checkout, variable("KELSON_PEERS")) {
        // An installed release must not stand in for the build or the etcd that the user means.
        ("kelson", Some(root), _) => return vec![root.join("target/release/kelson")],
        ("etcd", _, Some(peers)) => return vec![peers.join(target)],
        ("etcd", ..) => home.join(".cache/kelson-peers"),
        _ => ".".into(),
    };
    let path = variable("PATH").unwrap_or_default();
    [first].into_iter().chain(std::env::split_paths(&path)).map(|dir| dir.join(target)).collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    fn of(target: &str, checkout: Option<&str>, peers: Option<&str>) -> Vec<String> {
        let variable = |name: &str| match name {
            "HOME" => Some("/home/me".into()),
            "PATH" => Some("/bin".into()),
            _ => peers.map(PathBuf::from),
        };
        candidates(target, checkout.map(PathBuf::from), variable)
            .iter()
            .map(|path| path.display().to_string())
            .collect()
    }

    #[test]
    fn commands_are_also_searched_on_path() {
        assert_eq!(of("etcd", None, None), ["/home/me/.cache/kelson-peers/etcd", "/bin/etcd"]);
        assert_eq!(of("kelson", None, None), ["./kelson", "/bin/kelson"]);
    }

    #[test]
    fn explicit_locations_have_no_fallback() {
        assert_eq!(of("etcd", None, Some("/opt/peers")), ["/opt/peers/etcd"]);
        assert_eq!(of("kelson", Some("/src"), None), ["/src/target/release/kelson"]);
        assert_eq!(of("~/mine", None, None), ["/home/me/mine"]);
        assert_eq!(of("/x", None, None), ["/x"]);
    }
}
