//! Audit log settings (`--audit-log*`), and the filter that `api::middleware::audit` applies to
//! each request.

use std::path::PathBuf;

use prost::Message;
use prost_types::FileDescriptorSet;

/// The destination, filter and rotation settings of the audit log.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct AuditLog {
    /// The log file, or `-` for stdout. `None` disables the audit log.
    pub path: Option<PathBuf>,
    /// Selects the requests to log.
    pub filter: AuditFilter,
    /// One in this many successful requests is logged. Failed requests are not sampled.
    pub sample: u32,
    /// The size at which the file is rotated.
    pub size_megabytes: u64,
    /// The number of rotated files to keep; 0 keeps all.
    pub files: usize,
}

impl Default for AuditLog {
    fn default() -> Self {
        Self { path: None, filter: AuditFilter::default(), sample: 1, size_megabytes: 100, files: 10 }
    }
}

/// The conditions that a request must meet to be logged. A list matches if it is empty or if any of
/// its items matches.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct AuditFilter {
    /// Log only mutating requests.
    pub is_for_writes: bool,
    /// Log only failed requests.
    pub is_for_failures: bool,
    /// Method or service names, such as `Put`, `KV/Put` or `Auth`.
    pub methods: Vec<String>,
    /// Key prefixes.
    pub prefixes: Vec<String>,
    /// User names.
    pub users: Vec<String>,
}

/// The methods that the `writes` filter excludes, as `Service/Method`.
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
    /// Parses a filter such as `writes,prefix=/registry/secrets/,user=alice`.
    ///
    /// # Errors
    /// Returns a message that quotes the first unknown term.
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

    /// Returns a term that no request can match, such as a misspelt method.
    pub(super) fn impossible_term(&self) -> Option<String> {
        if self.users.iter().any(String::is_empty) {
            return Some("user=".into());
        }
        let paths = if self.methods.is_empty() { Vec::new() } else { method_paths() };
        let is_unknown = |name: &&String| {
            let filter = Self { methods: vec![(*name).clone()], ..Self::default() };
            !paths.iter().any(|path| filter.admits_method(path))
        };
        self.methods.iter().find(is_unknown).map(|name| format!("method={name}"))
    }

    /// Returns true if the filter matches a gRPC path such as `/etcdserverpb.KV/Put`.
    pub fn admits_method(&self, path: &str) -> bool {
        let (service, method) = path.rsplit_once('/').unwrap_or((path, ""));
        let service = service.rsplit('.').next().unwrap_or(service);
        let qualified = format!("{service}/{method}");
        let is_named = |name: &String| [qualified.as_str(), service, method].contains(&name.as_str());
        (!self.is_for_writes || !READ_ONLY_METHODS.contains(&qualified.as_str()))
            && (self.methods.is_empty() || self.methods.iter().any(is_named))
    }

    /// Returns true if the filter matches the user.
    pub fn admits_user(&self, user: Option<&str>) -> bool {
        self.users.is_empty() || user.is_some_and(|user| self.users.iter().any(|listed| listed == user))
    }

    /// Returns true if the filter matches any key in the range. An empty `range_end` selects a
    /// single key, and `\0` means no upper bound.
    pub fn admits_keys(&self, key: &[u8], range_end: &[u8]) -> bool {
        let overlaps = |prefix: &String| {
            let prefix = prefix.as_bytes();
            let ends_after_prefix = range_end == b"\0" || range_end > prefix;
            key.starts_with(prefix) || (!range_end.is_empty() && key <= prefix && ends_after_prefix)
        };
        self.prefixes.is_empty() || self.prefixes.iter().any(overlaps)
    }
}

/// Returns every gRPC method as `Service/Method`.
fn method_paths() -> Vec<String> {
    let files = FileDescriptorSet::decode(crate::proto::DESCRIPTORS).expect("the descriptors are generated").file;
    let mut paths =
        ["Health/Check", "Health/Watch", "ServerReflection/ServerReflectionInfo"].map(String::from).to_vec();
    for service in files.iter().flat_map(|file| &file.service) {
        paths.extend(service.method.iter().map(|method| format!("{}/{}", service.name(), method.name())));
    }
    paths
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
