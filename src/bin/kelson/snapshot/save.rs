//! `kelson snapshot save`: downloads a running member's data to a file through
//! `Maintenance.Snapshot`.

use std::fs::{self, File};
use std::io;
use std::os::fd::AsFd;
use std::os::unix::fs::MetadataExt;
use std::path::{Path, PathBuf};

use kelson::config::Encryption;
use kelson::internal::storage::fs::{Disk, parent_of};

use super::plaintext::{self, OutputMode};
use crate::args::{Command, CommandError, Matches, exit};
use crate::client::session::{self, Source};
use crate::common::{KEY_FILE, KMS, encryption};

/// The `save` command.
pub const COMMAND: Command = Command {
    name: "save",
    usage: "FILE [--endpoints URL]",
    short: "Save a running member's data to a file",
    long: "Saves a consistent snapshot of a running kelson or etcd member while the member keeps serving. The
file appears only once it is complete, verified and synced, and replaces any file of the same name.
The flags are those of `etcdctl snapshot save` and can be set through its environment variables,
such as ETCDCTL_CACERT.

With --encryption-key-file or --encryption-kms the file is encrypted. etcd's tools need an
unencrypted file; to save one from a member that encrypts its data, pass --in-clear.",
    example: "  kelson snapshot save /backup/kelson-$(date +%Y%m%d-%H%M%S).db
  kelson snapshot save backup.db --endpoints http://10.0.0.1:2379 --user root:secret

  On a kubeadm control plane:
  kelson snapshot save backup.db --endpoints https://127.0.0.1:2379 --cacert /etc/kubernetes/pki/etcd/ca.crt \\
      --cert /etc/kubernetes/pki/etcd/server.crt --key /etc/kubernetes/pki/etcd/server.key",
    flags: &[KEY_FILE, KMS, plaintext::FLAG],
    persistent_flags: session::FLAGS,
    run_blocking: Some(run),
    usage_exit_code: exit::USAGE,
    ..Command::EMPTY
};

/// Prefix of etcdctl's environment variables.
const ENV_PREFIX: &str = "ETCDCTL_";
const ENDPOINT_DEFAULT: &str = "127.0.0.1:2379";
const PART_SUFFIX: &str = ".part";

/// Runs the command.
pub fn run(matches: &Matches) -> Result<String, CommandError> {
    let matches = matches.with_environment(ENV_PREFIX, session::FLAGS, std::env::vars_os());
    let matches = &matches.map_err(CommandError::Usage)?;
    let file = matches.single_arg("FILE").map_err(CommandError::Usage)?;
    let mut source =
        Source::new(matches, matches.value("endpoints").unwrap_or(ENDPOINT_DEFAULT)).map_err(CommandError::Usage)?;
    let mode = OutputMode::new(matches)?;
    match mode {
        OutputMode::Unspecified => source.unless_encrypted = true,
        // This command decrypts nothing, so an operator who passes keys expects encrypted output.
        OutputMode::Plaintext if encryption(matches) != Encryption::default() => {
            return Err(CommandError::Usage("--in-clear and encryption keys are mutually exclusive".to_owned()));
        }
        OutputMode::Plaintext | OutputMode::Encrypted(_) => {}
    }
    let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build();
    let runtime = runtime.map_err(|error| CommandError::Failed(format!("cannot start the runtime: {error}")))?;
    let summary = runtime.block_on(save(&source, &*mode.disk(), file)).map_err(CommandError::Failed)?;
    Ok(summary + mode.notice())
}

/// Downloads a snapshot and atomically creates `file`. Returns the message to print. `disk` must be
/// backed by the local file system.
pub async fn save(source: &Source, disk: &dyn Disk, file: &str) -> Result<String, String> {
    check_replaceable(file)?;
    let part = PathBuf::from(format!("{file}{PART_SUFFIX}"));
    match download_and_rename(source, disk, &part, Path::new(file)).await {
        // etcd reports the version only since 3.6.
        Ok(version) if version.is_empty() => Ok(format!("Snapshot saved at {file}\n")),
        Ok(version) => Ok(format!("Snapshot saved at {file}\nServer version {version}\n")),
        Err(reason) => {
            // The partial file may not exist. If it cannot be removed, the next attempt overwrites
            // it.
            match fs::remove_file(&part) {
                Ok(()) => {}
                Err(error) if error.kind() == io::ErrorKind::NotFound => {}
                Err(error) => return Err(format!("{reason}; cannot remove {}: {error}", part.display())),
            }
            Err(reason)
        }
    }
}

/// Rejects a device, a pipe or a name of the standard output, such as `/dev/stdout`. The final
/// rename would replace that name, and the reader would never receive the snapshot.
fn check_replaceable(file: &str) -> Result<(), String> {
    let Ok(target) = fs::metadata(file) else { return Ok(()) };
    let stdout = io::stdout().as_fd().try_clone_to_owned().and_then(|descriptor| File::from(descriptor).metadata());
    let is_stdout = stdout.is_ok_and(|stdout| (stdout.dev(), stdout.ino()) == (target.dev(), target.ino()));
    if is_stdout || !target.is_file() {
        return Err(format!(
            "cannot save to {file}: give the name of a regular file, not a directory, device, pipe or standard output"
        ));
    }
    Ok(())
}

/// Downloads the snapshot to `part` and durably renames it to `file`. Returns the storage version.
async fn download_and_rename(source: &Source, disk: &dyn Disk, part: &Path, file: &Path) -> Result<String, String> {
    let version = source.save(disk, part).await?;
    fs::rename(part, file).map_err(|error| format!("cannot rename the snapshot to {}: {error}", file.display()))?;
    let dir = parent_of(file);
    File::open(dir)
        .and_then(|dir| dir.sync_all())
        .map_err(|error| format!("cannot sync {}: {error}", dir.display()))?;
    Ok(version)
}
