//! The keys that an `undo` selects: one key, a prefix, or the objects of a Kubernetes namespace.

use std::fmt;

use serde::{Deserialize, Serialize};

use super::kubernetes::layout::{DEFAULT_ROOT, NAMESPACES, Root};
use super::{Keys, PREFIX, failure, prefix_bytes};
use crate::args::quote::quote;
use crate::args::{ExitError, Flag, Matches, option};

pub(super) const NAMESPACE: Flag =
    option("namespace", "NAME", "Restore this Kubernetes namespace and its objects, instead of a prefix.");
pub(super) const ETCD_PREFIX: Flag =
    option("etcd-prefix", "PREFIX", "The API server's flag of this name, for --namespace. The default is /registry.");

#[derive(Clone, PartialEq, Eq, Serialize, Deserialize)]
pub(super) struct Scope {
    /// The prefix of all keys. With a namespace, it ends in a slash.
    pub prefix: Vec<u8>,
    pub namespace: Option<String>,
    /// True if `prefix` is the only key.
    #[serde(default)]
    is_single: bool,
}

impl Scope {
    pub(crate) fn new(matches: &Matches) -> Result<Self, ExitError> {
        let is_label =
            |name: &str| !name.is_empty() && name.bytes().all(|byte| matches!(byte, b'a'..=b'z' | b'0'..=b'9' | b'-'));
        let is_prefix = matches.is_given(PREFIX.name);
        let namespace = matches.value(NAMESPACE.name);
        matches.reject_args_after(usize::from(!is_prefix && namespace.is_none())).map_err(failure)?;
        match (is_prefix, namespace) {
            (true, Some(_)) => Err(failure("pass either --prefix or --namespace")),
            (_, None) if matches.is_given(ETCD_PREFIX.name) => Err(failure("--etcd-prefix requires --namespace")),
            (true, None) => Ok(Self { prefix: prefix_bytes(matches), namespace: None, is_single: false }),
            (false, None) => match matches.args.first() {
                Some(key) if !key.is_empty() => Ok(Self { prefix: key.to_vec(), namespace: None, is_single: true }),
                _ => Err(failure("required flag(s) \"prefix\" not set: pass a key, --prefix or --namespace")),
            },
            (false, Some(name)) if is_label(name) => {
                let root = matches.value(ETCD_PREFIX.name).unwrap_or(DEFAULT_ROOT).trim_matches('/');
                let prefix = format!("/{root}/").replace("//", "/").into_bytes();
                Ok(Self { prefix, namespace: Some(name.to_owned()), is_single: false })
            }
            (false, Some(name)) => Err(failure(format!("--namespace: {} is not a namespace's name", quote(name)))),
        }
    }

    /// Returns a range that contains all selected keys.
    pub(crate) fn keys(&self) -> Keys {
        if self.is_single { Keys::single(&self.prefix) } else { Keys::starting_with(&self.prefix) }
    }

    /// Returns the API server's prefix, for a namespace.
    pub(crate) fn root(&self) -> Root {
        Root(self.prefix.clone())
    }

    /// Returns the key whose deletion is undone without `--to`. A prefix has none.
    pub(crate) fn anchor(&self) -> Option<Vec<u8>> {
        match self.namespace {
            Some(_) => Some(self.namespace_key()),
            None => self.is_single.then(|| self.prefix.clone()),
        }
    }

    /// Returns the prefix of the namespace's objects of `resource`.
    fn objects_prefix(&self, resource: &[u8]) -> Vec<u8> {
        [&self.prefix, resource, self.name(), b"/"].concat()
    }

    /// Returns the key of the Namespace object.
    fn namespace_key(&self) -> Vec<u8> {
        [self.prefix.as_slice(), NAMESPACES, self.name()].concat()
    }

    fn name(&self) -> &[u8] {
        self.namespace.as_deref().unwrap_or_default().as_bytes()
    }

    /// Returns true if every key of `other` is known to be selected.
    pub(crate) fn covers(&self, other: &Self) -> bool {
        self == other || (self.namespace.is_none() && !self.is_single && other.prefix.starts_with(&self.prefix))
    }

    /// Returns true if the two can share a key, or if the name of one begins with the other's.
    pub(crate) fn overlaps(&self, other: &Self) -> bool {
        let are_nested = |a: &[u8], b: &[u8]| a.starts_with(b) || b.starts_with(a);
        are_nested(&self.prefix, &other.prefix)
            && match (&self.namespace, &other.namespace) {
                (None, Some(_)) => other.overlaps(self),
                (Some(_), None) => {
                    let resource = self.root().resource(&other.prefix);
                    resource.is_none_or(|resource| are_nested(&self.objects_prefix(resource), &other.prefix))
                }
                _ => are_nested(self.name(), other.name()),
            }
    }
}

impl fmt::Display for Scope {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match &self.namespace {
            Some(name) if self.prefix == DEFAULT_ROOT.as_bytes() => write!(f, "--namespace {name}"),
            Some(name) => write!(f, "--namespace {name} --etcd-prefix {}", quote(&self.prefix)),
            None if self.is_single => f.write_str(&quote(&self.prefix)),
            None => write!(f, "--prefix {}", quote(&self.prefix)),
        }
    }
}
