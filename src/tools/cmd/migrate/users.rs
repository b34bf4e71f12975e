//! Compares the users, roles and permissions of a migration's two sides by content.

use std::collections::{BTreeMap, BTreeSet};

use bytes::Bytes;
use kelson_base::escape;
use kelson_base::proto::{authpb, etcdserverpb as pb};
use kelson_store::state::auth::{Auth, ROOT};

use super::connection::Connection;
use super::error::Result;
use super::fence::{self, LOCKOUT_ROLE};

/// Maximum number of differences listed in one message.
const LISTED_MAX: usize = 10;

/// A permission's type, key and range end.
type Permission = (i32, Bytes, Bytes);

/// The side that `--fence` locks clients out of.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(crate) enum Fencing {
    /// Neither.
    Off,
    /// The source, at `--finish`.
    Source,
    /// The side that follows, before and after a switch.
    Target,
}

/// Everything that the Auth API returns.
#[derive(Clone, PartialEq, Eq)]
pub(crate) struct Accounts {
    /// The auth revision; `None` for etcd 3.4, which does not report it.
    pub revision: Option<u64>,
    is_enabled: bool,
    /// The roles of each user.
    users: BTreeMap<String, BTreeSet<String>>,
    roles: BTreeMap<String, BTreeSet<Permission>>,
}

impl Accounts {
    /// Reads the accounts of a running cluster.
    pub(crate) async fn read(member: &Connection) -> Result<Self> {
        let (is_enabled, revision) = fence::auth_state(member).await?;
        let mut accounts = Self { revision, is_enabled, users: BTreeMap::new(), roles: BTreeMap::new() };
        let mut auth = member.session.auth();
        for name in member.call(auth.user_list(member.request(pb::AuthUserListRequest {}))).await?.users {
            let request = member.request(pb::AuthUserGetRequest { name: name.clone() });
            accounts.users.insert(name, member.call(auth.user_get(request)).await?.roles.into_iter().collect());
        }
        for role in member.call(auth.role_list(member.request(pb::AuthRoleListRequest {}))).await?.roles {
            let request = member.request(pb::AuthRoleGetRequest { role: role.clone() });
            accounts.add_role(&role, member.call(auth.role_get(request)).await?.perm);
        }
        Ok(accounts)
    }

    /// Lists the accounts of a local state.
    pub(crate) fn of(auth: &Auth) -> Self {
        let roles_of = |name: &str| auth.user(name).into_iter().flat_map(|user| user.roles().to_vec()).collect();
        let users = auth.users().map(|name| (name.to_owned(), roles_of(name))).collect();
        let mut accounts =
            Self { revision: Some(auth.revision()), is_enabled: auth.is_enabled(), users, roles: BTreeMap::new() };
        for role in auth.roles() {
            accounts.add_role(role, auth.role(role).unwrap_or_default());
        }
        accounts
    }

    fn add_role(&mut self, role: &str, granted: Vec<authpb::Permission>) {
        // The root role permits everything, and etcd's releases report that in different ways.
        let granted = granted.into_iter().filter(|_| role != ROOT);
        self.roles
            .insert(role.to_owned(), granted.map(|grant| (grant.perm_type, grant.key, grant.range_end)).collect());
    }

    /// Returns true if the cluster still has these accounts. It takes one call, except on etcd 3.4.
    pub(crate) async fn are_current(&self, member: &Connection) -> Result<bool> {
        Ok(match member.auth_status().await? {
            Some(status) => Some(status.auth_revision) == self.revision && status.enabled == self.is_enabled,
            None => Self::read(member).await? == *self,
        })
    }

    /// Returns true if there is any user.
    pub(crate) fn has_users(&self) -> bool {
        !self.users.is_empty()
    }

    /// Removes from both sides what a lockout adds, because the other side is not meant to get it.
    pub(crate) fn ignore_lockout(source: &mut Self, target: &mut Self, fencing: Fencing) {
        let is_open = |side: &Self| !side.is_enabled || side.roles.contains_key(LOCKOUT_ROLE);
        let applies = fencing != Fencing::Off && is_open(source) && is_open(target);
        if !applies || source.users.keys().chain(target.users.keys()).any(|user| user != ROOT) {
            return;
        }
        for side in [source, target] {
            side.is_enabled = false;
            side.users.clear();
            side.roles.retain(|role, _| role != ROOT && role != LOCKOUT_ROLE);
        }
    }

    /// Lists the differences between these accounts, which are the source's, and the target's.
    pub(crate) fn differences(&self, target: &Self) -> Vec<String> {
        let mut differences = Vec::new();
        if self.is_enabled != target.is_enabled {
            let side = if self.is_enabled { "source" } else { "target" };
            differences.push(format!("authentication is enabled only on the {side}"));
        }
        differences.extend(diff_entries("user", "roles", &self.users, &target.users));
        differences.extend(diff_entries("role", "permissions", &self.roles, &target.roles));
        differences
    }
}

fn diff_entries<T: PartialEq>(
    kind: &str,
    content: &str,
    source: &BTreeMap<String, T>,
    target: &BTreeMap<String, T>,
) -> Vec<String> {
    let names: BTreeSet<_> = source.keys().chain(target.keys()).collect();
    let difference = |name: &String| match (source.get(name), target.get(name)) {
        (Some(_), None) => Some(format!("{kind} {} exists only on the source", escape::name(name))),
        (None, Some(_)) => Some(format!("{kind} {} exists only on the target", escape::name(name))),
        (at_source, at_target) => {
            (at_source != at_target).then(|| format!("{kind} {} has different {content}", escape::name(name)))
        }
    };
    names.into_iter().filter_map(difference).collect()
}

/// Joins the first few differences into one sentence.
pub(crate) fn format_differences(differences: &[String]) -> String {
    let (listed, rest) = differences.split_at(differences.len().min(LISTED_MAX));
    let more = if rest.is_empty() { String::new() } else { format!("; and {} more", rest.len()) };
    listed.join("; ") + &more
}
