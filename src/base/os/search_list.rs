//! Applies the search list of `resolv.conf` where musl does not, for `base::host_lookup`.
//!
//! Unlike Go and glibc, musl skips the list for a name with at least `ndots` dots, stops at a domain
//! that responds with an error or without an address, and has no default list.

use std::net::{SocketAddr, ToSocketAddrs};
use std::{fs, io};

/// Limit on the search domains that are tried, as in Kubernetes.
const DOMAINS_MAX: usize = 32;

/// Resolves `host` to addresses with port 0. Blocks.
///
/// # Errors
/// Returns the resolver's error for `host` itself.
pub(crate) fn resolve(host: &str) -> io::Result<Vec<SocketAddr>> {
    let result = lookup(host);
    if result.is_ok() || !cfg!(target_env = "musl") {
        return result;
    }
    // As in Go, a missing or unreadable file selects the defaults.
    let read = |path| String::from_utf8_lossy(&fs::read(path).unwrap_or_default()).into_owned();
    let names = absolute_names(host, &read("/etc/resolv.conf"), &read("/proc/sys/kernel/hostname"));
    names.iter().map(|name| lookup(name)).find(Result::is_ok).unwrap_or(result)
}

fn lookup(name: &str) -> io::Result<Vec<SocketAddr>> {
    Ok((name, 0).to_socket_addrs()?.collect())
}

/// Returns `host` in each search domain, and then in the root. Returns nothing if no list applies.
fn absolute_names(host: &str, resolv_conf: &str, own_name: &str) -> Vec<String> {
    let mut lines = resolv_conf.lines().filter_map(|line| line.trim_start().split_once([' ', '\t']));
    let list = lines.rfind(|(keyword, _)| matches!(*keyword, "search" | "domain"));
    let Some((_, domains)) = list.or(own_name.split_once('.')).filter(|_| !host.ends_with('.')) else {
        return Vec::new();
    };
    let domains = domains.split_whitespace().take_while(|word| !word.starts_with(['#', ';']));
    let domains = domains.map(|domain| domain.trim_end_matches('.')).filter(|domain| !domain.is_empty());
    domains.take(DOMAINS_MAX).map(|domain| format!("{host}.{domain}.")).chain([format!("{host}.")]).collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn last_list_applies_and_defaults_to_the_own_domain() {
        let file = "domain old\nsearch\tone two. . # note\n# search off\n";
        assert_eq!(absolute_names("a.b", file, "me.own\n"), ["a.b.one.", "a.b.two.", "a.b."]);
        assert_eq!(absolute_names("a", "", "me.own\n"), ["a.own.", "a."]);
        assert!(absolute_names("a.b.", file, "me").is_empty());
        assert!(absolute_names("a.b", "", "me").is_empty());
    }
}
