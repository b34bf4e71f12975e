//! Compares the users and roles of two running clusters by content, for `kelson migrate --to`.
//!
//! The Auth API returns users, roles and permissions. Password hashes are only in snapshots, so
//! those are downloaded last, and only if there are users. bcrypt salts its hashes: a password that
//! was set on both clusters has two hashes, and cannot be told from two different passwords.
//! `--copy-passwords` resolves that by giving the target the source's hashes.

use std::collections::{BTreeMap, BTreeSet};
use std::io::Write;
use std::os::fd::AsRawFd;
use std::path::PathBuf;
use std::sync::Arc;

use base64::Engine;
use base64::prelude::BASE64_STANDARD;
use bytes::Bytes;
use kelson::config::Encryption;
use kelson::internal::base::escape;
use kelson::internal::state::auth::ROOT;
use kelson::internal::storage::encryption;
use kelson::internal::storage::etcd_snapshot::SnapshotReader;
use kelson::internal::storage::fs::{Disk, encrypted};
use kelson::proto::etcdserverpb as pb;
use pb::auth_client::AuthClient;
use tonic::{Code, Status};

use super::fence::AuthError;
use super::report;
use crate::client::session::{Session, Source};

/// Maximum number of differences listed in one message.
const LISTED_MAX: usize = 10;

/// A cluster, and a connection to it.
pub type Side<'a> = (&'a Source, &'a Session);

/// A permission's type, key and range end.
type Permission = (i32, Bytes, Bytes);
/// The bcrypt hash of each user's password; empty for a user without a password.
type Passwords = BTreeMap<String, Bytes>;

/// Everything that the Auth API returns.
struct Accounts {
    /// True if authentication is enabled; `None` for etcd 3.4, which has no `AuthStatus`.
    is_enabled: Option<bool>,
    /// The roles of each user.
    users: BTreeMap<String, BTreeSet<String>>,
    roles: BTreeMap<String, BTreeSet<Permission>>,
}

/// Describes how the users and roles differ, with the next step; `None` if they are the same.
///
/// `is_fenced` says that `--fence` created root on the source and enabled authentication there,
/// which the target is not meant to get.
pub async fn compare(
    from: Side<'_>,
    to: Side<'_>,
    is_fenced: bool,
    copies_passwords: bool,
) -> Result<Option<String>, AuthError> {
    let (mut source, mut target) = (Accounts::read(from).await?, Accounts::read(to).await?);
    let mut differences = Vec::new();
    if is_fenced {
        for accounts in [&mut source, &mut target] {
            accounts.users.remove(ROOT);
            accounts.roles.remove(ROOT);
        }
    } else if let (Some(at_source), Some(at_target)) = (source.auth_enabled(from), target.auth_enabled(to))
        && at_source != at_target
    {
        let side = if at_source { "source" } else { "target" };
        differences.push(format!("authentication is enabled only on the {side}"));
    }
    differences.extend(diff_entries("user", "roles", &source.users, &target.users));
    differences.extend(diff_entries("role", "permissions", &source.roles, &target.roles));
    if !differences.is_empty() {
        return Ok(Some(format!(
            "{}. Make the same changes on the target, and run --finish again",
            format_differences(&differences)
        )));
    }
    if source.users.is_empty() {
        return Ok(None);
    }

    let wanted = fetch_passwords(from.0).await?;
    let mut names = mismatched_passwords(&wanted, &fetch_passwords(to.0).await?, from.0.credentials());
    // etcd 3.4 ignores the hash in a request, and would set an empty password.
    let can_copy = target.is_enabled.is_some();
    if !names.is_empty() && copies_passwords && can_copy {
        for name in &names {
            set_password(to.0, name, &wanted[name]).await?;
            report(&format!("copied the password hash of user {} to {}", escape::name(name), to.0.endpoint));
        }
        names = mismatched_passwords(&wanted, &fetch_passwords(to.0).await?, from.0.credentials());
    }
    let next_step = match (can_copy, copies_passwords) {
        (false, _) => "etcd 3.4 cannot be given a hash: restore the target from a new snapshot",
        (true, false) => {
            "Hashes are salted, so they also differ if the same password was set on both clusters. Run --finish with \
             --copy-passwords to give the target the source's hashes"
        }
        (true, true) => {
            "A user that was added with --no-password cannot be given one: add the user again on the target, and run \
             --finish again"
        }
    };
    let differences: Vec<_> =
        names.iter().map(escape::name).map(|name| format!("user {name} has a different password hash")).collect();
    Ok((!differences.is_empty()).then(|| format!("{}. {next_step}", format_differences(&differences))))
}

impl Accounts {
    async fn read((source, session): Side<'_>) -> Result<Self, AuthError> {
        let failed = |status: Status| AuthError::Source(source.describe_error(&status));
        let mut client = AuthClient::new(session.channel.clone()).max_decoding_message_size(usize::MAX);
        let is_enabled = match client.auth_status(session.request(pb::AuthStatusRequest {})).await {
            Err(status) if status.code() == Code::Unimplemented => None,
            response => Some(response.map_err(failed)?.into_inner().enabled),
        };
        let mut accounts = Self { is_enabled, users: BTreeMap::new(), roles: BTreeMap::new() };
        let listed = client.user_list(session.request(pb::AuthUserListRequest {})).await.map_err(failed)?;
        for name in listed.into_inner().users {
            let request = session.request(pb::AuthUserGetRequest { name: name.clone() });
            let roles = client.user_get(request).await.map_err(failed)?.into_inner().roles;
            accounts.users.insert(name, roles.into_iter().collect());
        }
        let listed = client.role_list(session.request(pb::AuthRoleListRequest {})).await.map_err(failed)?;
        for role in listed.into_inner().roles {
            let request = session.request(pb::AuthRoleGetRequest { role: role.clone() });
            let granted = client.role_get(request).await.map_err(failed)?.into_inner().perm;
            // The root role permits everything, and etcd's releases report that in different ways.
            let granted = granted.into_iter().filter(|_| role != ROOT);
            let permissions = granted.map(|grant| (grant.perm_type, grant.key, grant.range_end)).collect();
            accounts.roles.insert(role, permissions);
        }
        Ok(accounts)
    }

    /// Returns true if authentication is enabled. etcd 3.4 reveals this only by issuing a token at
    /// login.
    fn auth_enabled(&self, (source, session): Side<'_>) -> Option<bool> {
        self.is_enabled.or(source.credentials().map(|_| session.token.is_some()))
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

fn format_differences(differences: &[String]) -> String {
    let (listed, rest) = differences.split_at(differences.len().min(LISTED_MAX));
    let more = if rest.is_empty() { String::new() } else { format!("; and {} more", rest.len()) };
    listed.join("; ") + &more
}

/// The users whose password on the target is not known to be the source's. `login` is the one user
/// whose password is known, and so can be checked against both hashes.
fn mismatched_passwords(source: &Passwords, target: &Passwords, login: Option<(&str, &str)>) -> Vec<String> {
    let is_login = |name: &str, hash: &Bytes| {
        let (Some((user, password)), Ok(hash)) = (login, std::str::from_utf8(hash)) else { return false };
        user == name && bcrypt::verify(password, hash).is_ok_and(|matches| matches)
    };
    let is_same = |name: &str, hash: &Bytes| {
        target.get(name).is_some_and(|other| other == hash || is_login(name, hash) && is_login(name, other))
    };
    source.iter().filter(|(name, hash)| !is_same(name, hash)).map(|(name, _)| name.clone()).collect()
}

/// Reads the password hashes on another thread, so that disk I/O does not delay the renewal of
/// leases.
async fn fetch_passwords(source: &Source) -> Result<Passwords, AuthError> {
    let (sender, receiver) = tokio::sync::oneshot::channel();
    let owned = source.clone();
    let read = move || drop(sender.send(read_passwords(&owned).map_err(|error| error.to_string())));
    let read = match std::thread::Builder::new().name("passwords".to_owned()).spawn(read) {
        Ok(_) => receiver.await.unwrap_or_else(|error| Err(error.to_string())),
        Err(error) => Err(error.to_string()),
    };
    read.map_err(|error| {
        AuthError::Fatal(format!(
            "cannot read the password hashes of {} from a snapshot, which needs free space in {} (TMPDIR): {error}",
            source.endpoint,
            std::env::temp_dir().display()
        ))
    })
}

/// Downloads a snapshot to an unnamed file, which the system removes even if the process is killed.
fn read_passwords(source: &Source) -> Result<Passwords, Box<dyn std::error::Error>> {
    let (disk, file) = (ephemeral_disk()?, tempfile::tempfile()?);
    let path = path_of(&file);
    tokio::runtime::Builder::new_current_thread().enable_all().build()?.block_on(source.save(&*disk, &path))?;
    let users = SnapshotReader::open_on(&*disk, &path)?.auth()?.users;
    Ok(users.into_iter().map(|user| (String::from_utf8_lossy(&user.name).into_owned(), user.password)).collect())
}

/// Encrypts with a random key that is not kept, because the cluster's data may be encrypted at
/// rest.
fn ephemeral_disk() -> Result<Arc<dyn Disk>, Box<dyn std::error::Error>> {
    let (reader, mut writer) = std::io::pipe()?;
    writer.write_all(BASE64_STANDARD.encode(encryption::random_bytes::<32>()).as_bytes())?;
    drop(writer);
    Ok(encrypted::disk_for(&Encryption { key_file: Some(path_of(&reader)), ..Encryption::default() })?)
}

fn path_of(file: &impl AsRawFd) -> PathBuf {
    format!("/dev/fd/{}", file.as_raw_fd()).into()
}

async fn set_password(target: &Source, name: &str, hash: &[u8]) -> Result<(), AuthError> {
    // A change of users makes earlier JWT tokens invalid.
    let session = target.log_in().await.map_err(AuthError::Source)?;
    let (name, hashed_password) = (name.to_owned(), BASE64_STANDARD.encode(hash));
    let request = pb::AuthUserChangePasswordRequest { name, password: String::new(), hashed_password };
    let response = AuthClient::new(session.channel.clone()).user_change_password(session.request(request)).await;
    response.map(drop).map_err(|status| AuthError::Source(target.describe_error(&status)))
}
