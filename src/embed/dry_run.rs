//! A start without its effects, for `kelson check-config`. It runs `preflight`, and then asks the file
//! system whether each file and socket of the member could be created.

use std::io;
use std::net::SocketAddr;
use std::os::unix::fs::FileTypeExt;
use std::path::{Path, absolute};

use rustix::fs::{Access, access};

use super::{Error, Server, listeners, preflight};
use crate::base::clock::Clock;
use crate::base::os;
use crate::bootstrap::etcd_import;
use crate::config::{Address, Config, LogOutput};
use crate::logging;
use crate::storage::fs::parent_of;
use crate::tls::Transports;

impl Server {
    /// Fails where a start would, short of writing, using the network or reading the stored records.
    /// The member may be running. Blocks.
    ///
    /// # Errors
    /// See [`Error`]. An unusable backup directory is an error too, although a member starts with it.
    #[doc(hidden)]
    pub fn dry_run(mut config: Config) -> Result<(), Error> {
        let clock = Clock::system();
        check_directories(&config)?;
        check_logs(&config)?;
        let needs_import = match etcd_import::needs_import(&config) {
            Err(error) if preflight::is_repairable(&config, &error) => false,
            needs_import => needs_import?,
        };
        preflight::check(&mut config, needs_import, &clock)?;
        if needs_import {
            etcd_import::check_settings(&config)?;
        }
        check_listeners(&config)?;
        // Without a data directory, generated certificates stay in memory.
        Transports::open(&Config { data_dir: None, ..config }, &clock)?;
        Ok(())
    }
}

fn check_directories(config: &Config) -> io::Result<()> {
    if let Some(dir) = &config.data_dir {
        // An existing member needs to write only inside `member/`.
        let member = dir.join("member");
        check_path("--data-dir", if member.exists() { &member } else { dir }, can_create_directory)?;
    }
    for (flag, dir) in [
        ("--wal-dir", config.wal_dir.as_deref()),
        ("--backup-dir", config.backup.dir.as_deref()),
        ("--backup-url", config.backup.url.strip_prefix("file://").map(Path::new)),
    ] {
        dir.map_or(Ok(()), |dir| check_path(flag, dir, can_create_directory))?;
    }
    Ok(())
}

fn check_logs(config: &Config) -> io::Result<()> {
    for output in &config.log.outputs {
        match output {
            LogOutput::File(path) if config.log.rotation.is_some() && !path.exists() => {
                check_path("--log-outputs", parent_of(path), can_create_directory)?;
            }
            LogOutput::File(path) => check_path("--log-outputs", path, can_write_file)?,
            LogOutput::Journal => logging::check_journal().map_err(io::Error::other)?,
            LogOutput::Off | LogOutput::Stderr | LogOutput::Stdout => {}
        }
    }
    match &config.audit_log.path {
        Some(path) if path != Path::new("-") && !is_in_new_directory(config, path) => {
            check_path("--audit-log", path, can_write_file)
        }
        Some(_) | None => Ok(()),
    }
}

fn check_listeners(config: &Config) -> Result<(), Error> {
    let mut bound = Vec::new();
    for address in listeners::addresses(config)? {
        match address {
            Address::Tcp(address) if address.port() == 0 || config.socket_reuse_port => {}
            Address::Tcp(address) => {
                if bound.iter().any(|other| overlap(address, *other)) {
                    let reason = "another of this member's listen URLs has the same port".to_owned();
                    return Err(Error::Listen { url: address.to_string(), reason });
                }
                bound.push(address);
            }
            Address::Unix(path) if is_in_new_directory(config, &path) => {}
            Address::Unix(path) => check_path("listen on", &path, can_create_socket)?,
        }
    }
    Ok(())
}

fn overlap(one: SocketAddr, other: SocketAddr) -> bool {
    one == other || one.port() == other.port() && (one.ip().is_unspecified() || other.ip().is_unspecified())
}

/// Returns true if a first start creates the directory of `path`, as part of its own directories.
fn is_in_new_directory(config: &Config, path: &Path) -> bool {
    let Ok(parent) = absolute(parent_of(path)) else { return false };
    let mut created = [&config.data_dir, &config.wal_dir].into_iter().flatten().flat_map(absolute);
    !parent.exists() && created.any(|dir| dir.starts_with(&parent))
}

fn check_path(subject: &str, path: &Path, check: fn(&Path) -> Result<(), String>) -> io::Result<()> {
    check(path).map_err(|reason| io::Error::other(format!("{subject} {}: {reason}", path.display())))
}

fn can_create_directory(path: &Path) -> Result<(), String> {
    let path = absolute(path).map_err(|error| error.to_string())?;
    let existing = path.ancestors().find(|path| path.symlink_metadata().is_ok()).unwrap_or(Path::new("/"));
    if !existing.is_dir() {
        return Err(format!("{} is not a directory", existing.display()));
    }
    has_access(existing, Access::WRITE_OK | Access::EXEC_OK)
}

fn can_write_file(path: &Path) -> Result<(), String> {
    if path.is_dir() || path.as_os_str().as_encoded_bytes().ends_with(b"/") {
        return Err("expected a file, not a directory".into());
    }
    if path.exists() { has_access(path, Access::WRITE_OK) } else { can_create_entry(path) }
}

fn can_create_socket(path: &Path) -> Result<(), String> {
    os::net::path_address(path).map_err(|error| error.to_string())?;
    if path.symlink_metadata().is_ok_and(|file| !file.file_type().is_socket()) {
        return Err("the file exists and is not a socket".into());
    }
    can_create_entry(path)
}

fn can_create_entry(path: &Path) -> Result<(), String> {
    let parent = parent_of(path);
    if !parent.exists() {
        return Err(format!("directory {} does not exist", parent.display()));
    }
    can_create_directory(parent)
}

fn has_access(path: &Path, mode: Access) -> Result<(), String> {
    access(path, mode).map_err(|error| format!("{} is not writable: {error}", path.display()))
}
