//! Compares and copies the password hashes of two running clusters, for `kelson migrate --to`.
//!
//! Password hashes are only in snapshots. bcrypt salts its hashes: a password that was set on both
//! clusters has two hashes, and cannot be told from two different passwords. `--copy-passwords`
//! resolves that by giving the target the source's hashes.

use std::collections::BTreeMap;
use std::os::fd::AsRawFd;
use std::path::PathBuf;
use std::sync::Arc;

use base64::Engine;
use base64::prelude::BASE64_STANDARD;
use bytes::Bytes;
use kelson_base::escape;
use kelson_base::proto::{authpb, etcdserverpb as pb};
use kelson_store::storage::encryption::Cipher;
use kelson_store::storage::etcd_snapshot::SnapshotReader;
use kelson_store::storage::fs::{RealDisk, encrypted};

use super::connection::Connection;
use super::error::{Error, Result};
use super::users::format_differences;
use crate::args::print_stderr;
use crate::connect::source::Source;

/// The bcrypt hash of each user's password; empty for a user without a password.
pub(crate) type Passwords = BTreeMap<String, Bytes>;

/// Describes how the passwords differ, with the next step; `None` if they are the same.
pub(crate) async fn compare(source: &Connection, target: &Connection, should_copy: bool) -> Result<Option<String>> {
    let login = source.member.credentials();
    let wanted = fetch_passwords(&source.member).await?;
    let mut names = mismatched_passwords(&wanted, &fetch_passwords(&target.member).await?, login);
    // etcd 3.4 ignores the hash in a request, and would set an empty password.
    let can_copy = target.auth_status().await?.is_some();
    if !names.is_empty() && should_copy && can_copy {
        for name in &names {
            set_password(target, name, &wanted[name]).await?;
            print_stderr(&format!("copied the password hash of user {} to {}", escape::name(name), target.endpoint()));
        }
        names = mismatched_passwords(&wanted, &fetch_passwords(&target.member).await?, login);
    }
    let next_step = match (can_copy, should_copy) {
        (false, _) => "etcd 3.4 cannot be given a hash: restore the target from a new snapshot",
        (true, false) => {
            "Hashes are salted, so they also differ if the same password was set on both clusters. Add \
             --copy-passwords to give the target the source's hashes"
        }
        (true, true) => {
            "A user that was added with --no-password cannot be given one: add the user again on the target, and try \
             again"
        }
    };
    let differences: Vec<_> =
        names.iter().map(escape::name).map(|name| format!("user {name} has a different password hash")).collect();
    Ok((!differences.is_empty()).then(|| format!("{}. {next_step}", format_differences(&differences))))
}

/// Returns a user that can be named only by a certificate, if there is one.
pub(crate) async fn user_without_password(member: &Connection) -> Result<Option<String>> {
    Ok(fetch_passwords(&member.member).await?.into_iter().find(|(_, hash)| hash.is_empty()).map(|(name, _)| name))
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

/// Reads the password hashes on another thread, so that the download delays no other connection.
pub(crate) async fn fetch_passwords(source: &Source) -> Result<Passwords> {
    let (sender, receiver) = tokio::sync::oneshot::channel();
    let owned = source.clone();
    let read = move || drop(sender.send(read_passwords(&owned).map_err(|error| error.to_string())));
    let read = match std::thread::Builder::new().name("passwords".to_owned()).spawn(read) {
        Ok(_) => receiver.await.unwrap_or_else(|error| Err(error.to_string())),
        Err(error) => Err(error.to_string()),
    };
    read.map_err(|error| {
        Error::Fatal(format!(
            "cannot read the password hashes of {} from a snapshot, which needs free space in {} (TMPDIR): {error}",
            source.endpoint,
            std::env::temp_dir().display()
        ))
    })
}

/// Downloads a snapshot to an unnamed file, which the system removes even if the process is killed.
fn read_passwords(source: &Source) -> Result<Passwords, Box<dyn std::error::Error>> {
    // The cluster's data may be encrypted at rest.
    let disk = encrypted::wrap(Arc::new(RealDisk), Some(&Cipher::ephemeral()));
    let file = tempfile::tempfile()?;
    let path = PathBuf::from(format!("/dev/fd/{}", file.as_raw_fd()));
    tokio::runtime::Builder::new_current_thread().enable_all().build()?.block_on(source.save(&*disk, &path))?;
    Ok(by_name(SnapshotReader::open_on(&*disk, &path)?.auth()?.users))
}

/// Collects the password hashes of `users`.
pub(crate) fn by_name(users: impl IntoIterator<Item = authpb::User>) -> Passwords {
    users.into_iter().map(|user| (String::from_utf8_lossy(&user.name).into_owned(), user.password)).collect()
}

async fn set_password(target: &Connection, name: &str, hash: &[u8]) -> Result<()> {
    // A change of users makes earlier JWT tokens invalid.
    let target = Connection::open(target.member.clone()).await?;
    let hashed_password = BASE64_STANDARD.encode(hash);
    let request = pb::AuthUserChangePasswordRequest { name: name.to_owned(), password: String::new(), hashed_password };
    target.call(target.session.auth().user_change_password(target.request(request))).await.map(drop)
}
