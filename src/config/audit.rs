//! `--audit-log` and what belongs to it: where each call is written down, and which calls.

use std::path::PathBuf;

/// Where calls are written down, and which.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct AuditLog {
    /// A file, or `-` for standard output; `None` is nowhere.
    pub path: Option<PathBuf>,
    /// Which calls.
    pub filter: AuditFilter,
    /// One of so many calls that go well; those that fail are all written.
    pub sample: u32,
    /// Megabytes after which the file is put aside.
    pub size_megabytes: u64,
    /// How many of those are kept; 0 is all.
    pub files: usize,
}

impl Default for AuditLog {
    fn default() -> Self {
        Self { path: None, filter: AuditFilter::default(), sample: 1, size_megabytes: 100, files: 10 }
    }
}

/// What a call must be to be written. Of each list one is enough, and an empty one asks for nothing.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct AuditFilter {
    /// Only calls that change something.
    pub is_for_writes: bool,
    /// Only calls that fail.
    pub is_for_failures: bool,
    /// Such as `Put`, `KV/Put`, or `Auth` for all of a service.
    pub methods: Vec<String>,
    /// What the keys begin with.
    pub prefixes: Vec<String>,
    /// Who calls.
    pub users: Vec<String>,
}

/// Calls that change nothing, by the end of their path.
const READ_ONLY_METHODS: [&str; 21] = [
    "KV/Range",
    "KV/RangeStream",
    "Watch/Watch",
    "Lease/LeaseKeepAlive",
    "Lease/LeaseTimeToLive",
    "Lease/LeaseLeases",
    "Cluster/MemberList",
    "Maintenance/Status",
    "Maintenance/Hash",
    "Maintenance/HashKV",
    "Maintenance/Snapshot",
    "Auth/AuthStatus",
    "Auth/Authenticate",
    "Auth/UserGet",
    "Auth/UserList",
    "Auth/RoleGet",
    "Auth/RoleList",
    "Election/Leader",
    "Election/Observe",
    "Health/Check",
    "Health/Watch",
];

impl AuditFilter {
    /// Reads words such as `writes,prefix=/registry/secrets/,user=alice`.
    ///
    /// # Errors
    /// What is wrong with one of them.
    pub fn parse(text: &str) -> Result<Self, String> {
        let mut filter = Self::default();
        for term in text.split(',').map(str::trim).filter(|term| !term.is_empty()) {
            match term.split_once('=') {
                None if term == "writes" => filter.is_for_writes = true,
                None if term == "failures" => filter.is_for_failures = true,
                Some(("method", method)) => filter.methods.push(method.to_owned()),
                Some(("prefix", prefix)) => filter.prefixes.push(prefix.to_owned()),
                Some(("user", user)) => filter.users.push(user.to_owned()),
                Some(_) | None => {
                    return Err(format!(
                        "unknown filter \"{term}\": expected writes, failures, method=NAME, prefix=KEY or user=NAME"
                    ));
                }
            }
        }
        Ok(filter)
    }

    /// Whether calls of this method, such as `/etcdserverpb.KV/Put`, may be written.
    pub fn admits_method(&self, path: &str) -> bool {
        let (service, method) = path.rsplit_once('/').unwrap_or((path, ""));
        let service = service.rsplit('.').next().unwrap_or(service);
        let qualified = format!("{service}/{method}");
        let is_named = |name: &String| [qualified.as_str(), service, method].contains(&name.as_str());
        (!self.is_for_writes || !READ_ONLY_METHODS.contains(&qualified.as_str()))
            && (self.methods.is_empty() || self.methods.iter().any(is_named))
    }

    /// Whether calls of this user may be.
    pub fn admits_user(&self, user: Option<&str>) -> bool {
        self.users.is_empty() || user.is_some_and(|user| self.users.iter().any(|listed| listed == user))
    }

    /// Whether calls about a range of keys may be; an end that is empty stands for one key, and `\0` for none.
    pub fn admits_keys(&self, key: &[u8], range_end: &[u8]) -> bool {
        let overlaps = |prefix: &String| {
            let prefix = prefix.as_bytes();
            let ends_after_prefix = range_end == b"\0" || range_end > prefix;
            key.starts_with(prefix) || (!range_end.is_empty() && key <= prefix && ends_after_prefix)
        };
        self.prefixes.is_empty() || self.prefixes.iter().any(overlaps)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn filter(text: &str) -> AuditFilter {
        AuditFilter::parse(text).unwrap()
    }

    #[test]
    fn method_filter_matches_method_service_or_both() {
        for (text, is_admitted) in [
            ("", true),
            ("method=Put", true),
            ("method=KV/Put", true),
            ("method=Auth,method=KV", true),
            ("method=Auth", false),
            ("writes", true),
        ] {
            assert_eq!(filter(text).admits_method("/etcdserverpb.KV/Put"), is_admitted, "{text}");
        }
        assert!(!filter("writes").admits_method("/etcdserverpb.KV/Range"));
        assert!(!filter("writes").admits_method("/grpc.health.v1.Health/Check"));
        assert!(filter("writes").admits_method("/v3lockpb.Lock/Lock"));
        assert!(filter("method=Health").admits_method("/grpc.health.v1.Health/Check"));
    }

    #[test]
    fn prefix_filter_matches_overlapping_ranges() {
        let filter = filter("prefix=/b/,user=alice");
        for (key, range_end, overlaps) in [
            ("/b/1", "", true),
            ("/b", "", false),
            ("/a", "/b/", false),
            ("/a", "/b/1", true),
            ("/a", "\0", true),
            ("/b/1", "/b/2", true),
            ("/c", "\0", false),
            ("", "", false),
        ] {
            assert_eq!(filter.admits_keys(key.as_bytes(), range_end.as_bytes()), overlaps, "{key} {range_end}");
        }
        assert!(filter.admits_user(Some("alice")) && !filter.admits_user(Some("bob")) && !filter.admits_user(None));
    }

    #[test]
    fn error_quotes_unknown_term() {
        assert!(AuditFilter::parse("writes,path=/a").unwrap_err().contains("\"path=/a\""));
    }
}
