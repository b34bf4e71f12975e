//! Files with keys or values are closed to other users, whatever the umask.

use std::fs;
use std::os::unix::fs::PermissionsExt;
use std::path::{Path, PathBuf};

use test_support::member::Member;
use test_support::wait::until;

use crate::helpers::KELSON;
use crate::helpers::clients::Connect;

/// Returns the files under `path` that another user can read.
fn exposed_files(path: &Path) -> Vec<PathBuf> {
    let Ok(metadata) = path.metadata() else { return Vec::new() };
    match (metadata.is_dir(), metadata.permissions().mode()) {
        (true, mode) if mode & 0o011 != 0 => {
            fs::read_dir(path).unwrap().flat_map(|entry| exposed_files(&entry.unwrap().path())).collect()
        }
        (false, mode) if mode & 0o044 != 0 => vec![path.to_owned()],
        _ => Vec::new(),
    }
}

#[tokio::test]
async fn logs_and_their_rotated_copies_are_private() {
    let root = tempfile::tempdir().unwrap();
    let logs = root.path().join("logs");
    fs::create_dir(&logs).unwrap();
    fs::set_permissions(&logs, fs::Permissions::from_mode(0o755)).unwrap();
    // The next line rotates this file.
    fs::write(logs.join("server.log"), vec![b'\n'; 1 << 20]).unwrap();
    fs::set_permissions(logs.join("server.log"), fs::Permissions::from_mode(0o604)).unwrap();
    let flags = [
        format!("--log-outputs=stderr,{}/server.log", logs.display()),
        format!("--audit-log={}/audit.log", logs.display()),
        "--enable-log-rotation".to_owned(),
        r#"--log-rotation-config-json={"maxsize":1,"compress":true}"#.to_owned(),
    ];
    let member = Member::new(KELSON, root.path(), "rotating").with_flags(&flags).started().await;
    member.client().put("a", "b").await;
    let is_compressed = |entry: fs::DirEntry| entry.path().extension().is_some_and(|extension| extension == "gz");
    until("a compressed log", async || fs::read_dir(&logs).unwrap().flatten().any(is_compressed)).await;
    let flags = [format!("--log-outputs=stderr,{}/plain.log", logs.display())];
    let _plain = Member::new(KELSON, root.path(), "plain").with_flags(&flags).started().await;
    assert_eq!(exposed_files(&logs), Vec::<PathBuf>::new());
    assert_eq!(exposed_files(&member.data), Vec::<PathBuf>::new());
}
