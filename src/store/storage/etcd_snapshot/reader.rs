//! Decodes etcd's buckets from a snapshot file. `bolt_reader` walks the pages.

use std::collections::BTreeSet;
use std::path::{Path, PathBuf};

use kelson_base::proto::leasepb::Lease;
use kelson_base::proto::{Record, authpb, etcdserverpb as pb};
use prost::Message;

use super::bolt_reader::BoltFile;
use super::{Auth, Bucket, Cursor, Error, HASH_BYTES, Member, Meta, STORAGE_VERSION_KEY};
use crate::storage::fs::{Disk, RealDisk};
use crate::storage::revision_key::RevisionKey;

/// Reads a kelson or etcd snapshot, or a bare bbolt database without the hash. Pages are read on
/// demand and are not cached.
#[derive(Debug)]
pub struct SnapshotReader {
    bolt: BoltFile,
    path: PathBuf,
}

impl SnapshotReader {
    /// Opens a file and validates its meta pages. Call [`SnapshotReader::verify_hash`] before
    /// relying on the content.
    ///
    /// # Errors
    /// Fails if the file is unreadable or is not a bbolt database.
    pub fn open(path: &Path) -> Result<Self, Error> {
        Self::open_on(&RealDisk, path)
    }

    /// Like [`SnapshotReader::open`], on the given disk.
    ///
    /// # Errors
    /// See [`SnapshotReader::open`].
    pub fn open_on(disk: &dyn Disk, path: &Path) -> Result<Self, Error> {
        Ok(Self { bolt: BoltFile::open(disk, path)?, path: path.to_owned() })
    }

    /// Reads the entire file, verifies its hash and returns the hash.
    ///
    /// # Errors
    /// Fails if the file is unreadable, or the hash is missing or does not match.
    pub fn verify_hash(&self) -> Result<[u8; 32], Error> {
        self.bolt.verify_hash()
    }

    /// Reads the entire file and returns the stored hash and the computed hash.
    ///
    /// # Errors
    /// Fails if the file is unreadable or has no hash.
    pub fn hashes(&self) -> Result<[[u8; 32]; 2], Error> {
        self.bolt.hashes()
    }

    /// Runs `action` while another thread verifies the hash, and returns both results. The action's
    /// result must be discarded if verification fails.
    ///
    /// # Errors
    /// Fails if the file cannot be opened a second time.
    pub fn while_verifying<T>(
        &self,
        disk: &dyn Disk,
        action: impl FnOnce() -> T,
    ) -> Result<(Result<(), Error>, T), Error> {
        // Use a separate handle, because an encrypted file caches only the last chunk read.
        let file = BoltFile::open(disk, &self.path)?;
        Ok(std::thread::scope(|scope| {
            let verifier = std::thread::Builder::new().spawn_scoped(scope, || file.verify_hash());
            let output = action();
            let verified = match verifier {
                Ok(thread) => {
                    thread.join().unwrap_or_else(|_| Err(self.corrupt("the hash verification thread panicked")))
                }
                // No thread can be created.
                Err(_) => file.verify_hash(),
            };
            (verified.map(drop), output)
        }))
    }

    /// Returns true if a hash follows the image.
    pub fn has_hash(&self) -> bool {
        self.bolt.has_hash()
    }

    /// Returns true if the file is a snapshot that was cut off within or just before its hash.
    /// The second case is recognized only in kelson's snapshots, because etcd's then equal a database.
    ///
    /// # Errors
    /// Fails if the file is unreadable or corrupt.
    pub fn has_lost_hash(&self) -> Result<bool, Error> {
        Ok(match self.bolt.image_bytes() - self.used_bytes() {
            _ if self.has_hash() => false,
            0 => self.bucket(Bucket::Kelson)?.is_some(),
            spare_bytes => spare_bytes < HASH_BYTES,
        })
    }

    /// Returns the size up to the last page in use, including free pages. etcd reports this as the
    /// snapshot size.
    pub fn used_bytes(&self) -> u64 {
        self.bolt.used_bytes()
    }

    /// Returns a cursor over a bucket listed by [`SnapshotReader::buckets`].
    ///
    /// # Errors
    /// Fails on I/O errors or corruption.
    pub fn bucket_named(&self, name: &[u8]) -> Result<Option<Cursor<'_>>, Error> {
        self.bolt.bucket(name)
    }

    /// Returns the names of all buckets, including unknown ones.
    ///
    /// # Errors
    /// Fails on I/O errors or corruption.
    pub fn buckets(&self) -> Result<Vec<Vec<u8>>, Error> {
        self.bolt.buckets()
    }

    /// Returns a cursor over `bucket` in key order, or `None` if the bucket is absent.
    ///
    /// # Errors
    /// Fails on I/O errors or corruption.
    pub fn bucket(&self, bucket: Bucket) -> Result<Option<Cursor<'_>>, Error> {
        self.bolt.bucket(bucket.name().as_bytes())
    }

    /// Returns the last key of `bucket`, or `None` if the bucket is empty or absent.
    ///
    /// # Errors
    /// Fails on I/O errors or corruption.
    pub fn last_key(&self, bucket: Bucket) -> Result<Option<Vec<u8>>, Error> {
        self.bucket(bucket)?.map_or(Ok(None), Cursor::last_key)
    }

    /// Iterates over all revisions and their records, oldest first.
    ///
    /// # Errors
    /// Fails if the `key` bucket cannot be opened. The iterator yields any later error.
    pub fn records(&self) -> Result<Records<'_>, Error> {
        let Some(cursor) = self.bucket(Bucket::Key)? else { return Err(self.corrupt("the \"key\" bucket is missing")) };
        Ok(Records { reader: self, cursor: Some(cursor) })
    }

    /// Reads the `meta` bucket. Missing fields are zero or empty.
    ///
    /// # Errors
    /// Fails on I/O errors or corruption.
    pub fn meta(&self) -> Result<Meta, Error> {
        let mut meta = Meta::default();
        let invalid = |name: &[u8]| self.corrupt(format!("invalid entry meta/{}", name.escape_ascii()));
        self.for_each_entry(Bucket::Meta, |key, value| {
            let number = || value.try_into().map(u64::from_be_bytes).map_err(|_| invalid(key));
            let revision = || RevisionKey::decode(value).map(Some).ok_or_else(|| invalid(key));
            match key {
                b"consistent_index" => meta.consistent_index = number()?,
                b"term" => meta.term = number()?,
                b"confState" => meta.conf_state = serde_json::from_slice(value).map_err(|_| invalid(key))?,
                STORAGE_VERSION_KEY => meta.storage_version = String::from_utf8_lossy(value).into_owned(),
                b"scheduledCompactRev" => meta.scheduled_compact = revision()?,
                b"finishedCompactRev" => meta.finished_compact = revision()?,
                // Ignore keys added by newer etcd versions.
                _ => {}
            }
            Ok(())
        })?;
        Ok(meta)
    }

    /// Reads the leases in key order.
    ///
    /// # Errors
    /// Fails on I/O errors or corruption.
    pub fn leases(&self) -> Result<Vec<Lease>, Error> {
        self.list(Bucket::Lease, |_, value| Lease::decode(value).ok())
    }

    /// Reads the users, roles and authentication settings.
    ///
    /// # Errors
    /// Fails on I/O errors or corruption.
    pub fn auth(&self) -> Result<Auth, Error> {
        let is_valid_name = |name: &[u8], key: &[u8]| name == key && std::str::from_utf8(name).is_ok();
        let mut auth = Auth {
            users: self.list(Bucket::AuthUsers, |key, value| {
                authpb::User::decode(value).ok().filter(|user| is_valid_name(&user.name, key))
            })?,
            roles: self.list(Bucket::AuthRoles, |key, value| {
                authpb::Role::decode(value).ok().filter(|role| is_valid_name(&role.name, key))
            })?,
            ..Auth::default()
        };
        self.for_each_entry(Bucket::Auth, |key, value| {
            match key {
                b"authEnabled" => auth.enabled = value == [1],
                b"authRevision" => {
                    let invalid = |_| self.corrupt("invalid entry auth/authRevision");
                    auth.revision = value.try_into().map(u64::from_be_bytes).map_err(invalid)?;
                }
                // Ignore keys added by newer etcd versions.
                _ => {}
            }
            Ok(())
        })?;
        Ok(auth)
    }

    /// Reads the active alarms.
    ///
    /// # Errors
    /// Fails on I/O errors or corruption.
    pub fn alarms(&self) -> Result<Vec<pb::AlarmMember>, Error> {
        self.list(Bucket::Alarm, |key, _| pb::AlarmMember::decode(key).ok())
    }

    /// Reads the members in key order.
    ///
    /// # Errors
    /// Fails on I/O errors or corruption.
    pub fn members(&self) -> Result<Vec<Member>, Error> {
        self.list(Bucket::Members, |_, value| serde_json::from_slice(value).ok())
    }

    /// Reads the IDs of removed members.
    ///
    /// # Errors
    /// Fails on I/O errors or corruption.
    pub fn removed_members(&self) -> Result<BTreeSet<u64>, Error> {
        let id = |key: &[u8], _: &[u8]| u64::from_str_radix(std::str::from_utf8(key).ok()?, 16).ok();
        Ok(self.list(Bucket::MembersRemoved, id)?.into_iter().collect())
    }

    fn list<T>(&self, bucket: Bucket, decode: impl Fn(&[u8], &[u8]) -> Option<T>) -> Result<Vec<T>, Error> {
        let mut list = Vec::new();
        self.for_each_entry(bucket, |key, value| {
            let name = bucket.name();
            list.push(
                decode(key, value)
                    .ok_or_else(|| self.corrupt(format!("invalid entry {name}/{}", key.escape_ascii())))?,
            );
            Ok(())
        })?;
        Ok(list)
    }

    pub(super) fn for_each_entry(
        &self,
        bucket: Bucket,
        mut visit: impl FnMut(&[u8], &[u8]) -> Result<(), Error>,
    ) -> Result<(), Error> {
        let Some(mut cursor) = self.bucket(bucket)? else { return Ok(()) };
        while let Some((key, value)) = cursor.advance()? {
            visit(key, value)?;
        }
        Ok(())
    }

    /// Builds an [`Error::Corrupt`] for this file.
    pub(crate) fn corrupt(&self, reason: impl Into<String>) -> Error {
        Error::corrupt(&self.path, reason)
    }
}

/// The iterator returned by [`SnapshotReader::records`]. Stops after the first error.
pub struct Records<'a> {
    reader: &'a SnapshotReader,
    cursor: Option<Cursor<'a>>,
}

impl Iterator for Records<'_> {
    type Item = Result<(RevisionKey, Record), Error>;

    fn next(&mut self) -> Option<Self::Item> {
        let item = match self.cursor.as_mut()?.advance() {
            Ok(None) => None,
            Ok(Some((key, value))) => {
                let revision = RevisionKey::decode(key);
                let invalid = || self.reader.corrupt(format!("invalid entry key/{}", key.escape_ascii()));
                let record = revision.and_then(|revision| Some((revision, Record::from_bytes(value).ok()?)));
                Some(record.ok_or_else(invalid))
            }
            Err(error) => Some(Err(error)),
        };
        if !matches!(item, Some(Ok(_))) {
            self.cursor = None;
        }
        item
    }
}
