//! Commands whose key file is a pipe, which can be read only once.

use std::path::Path;
use std::process::Command;

use test_support::member::{Member, initial_cluster};

use super::{KEYS, KeyFile, flags, wait_for_backup, write};
use crate::helpers::KELSON;

/// Runs `script` in `dir`, with the binary as `$0` and `argument` as `$1`.
fn sh(dir: &Path, script: &str, argument: &str) {
    let output = Command::new("sh").args(["-exc", script, KELSON, argument]).current_dir(dir).output().unwrap();
    assert!(output.status.success(), "{}", String::from_utf8_lossy(&output.stderr));
}

/// Leaves `keys`, `backups` and a stopped member in `dir`. Returns the member's data directory.
async fn encrypted_member(dir: &Path) -> String {
    let mut flags = flags(&dir.join("backups"));
    flags.push(KeyFile::new(dir, &KEYS[..1]).flag());
    let mut member = Member::new(KELSON, dir, "m").with_flags(&flags);
    member.start(&initial_cluster([&member]), "new");
    member.ready().await;
    write(&member, 0..20).await;
    wait_for_backup(&member, 20).await;
    member.stop().await;
    member.data.to_str().unwrap().to_owned()
}

#[tokio::test]
async fn commands_take_their_keys_from_a_pipe() {
    let directory = tempfile::tempdir().unwrap();
    let data = encrypted_member(directory.path()).await;
    let script = r#"
        piped() { cat keys | "$0" "$@" --encryption-key-file /dev/stdin; }
        piped verify "$1"
        piped inspect "$1"
        piped backup verify --from backups
        piped backup drill --from backups
        piped backup save s.db --from backups
        piped snapshot status s.db
        piped snapshot hashkv s.db
        piped snapshot restore s.db --data-dir from-file
        piped restore --from backups --data-dir from-backups
        piped recover "$1" --data-dir recovered
        piped export etcd-data-dir s.db --data-dir etcd --in-clear
        for dir in from-file from-backups recovered; do
            "$0" verify $dir --encryption-key-file keys
            if "$0" verify $dir; then exit 1; fi
        done"#;
    sh(directory.path(), script, &data);
}

#[tokio::test]
async fn backup_save_keeps_a_file_that_appears_while_it_runs() {
    let directory = tempfile::tempdir().unwrap();
    encrypted_member(directory.path()).await;
    // The command opens the pipe after it has found that `s.db` does not exist.
    let script = r#"
        mkfifo pipe
        (exec 3> pipe; echo other > s.db; cat keys >&3) > /dev/null 2>&1 &
        trap "kill $! 2> /dev/null || true" EXIT
        if "$0" backup save s.db --from backups --encryption-key-file pipe 2> error; then exit 1; fi
        grep 's.db already exists' error
        grep -x other s.db"#;
    sh(directory.path(), script, "");
}

#[tokio::test]
async fn oversized_key_file_is_refused() {
    let directory = tempfile::tempdir().unwrap();
    let data = encrypted_member(directory.path()).await;
    let script = r#"
        head -c 70000000 /dev/zero > large
        if "$0" verify "$1" --encryption-key-file large > error 2>&1; then exit 1; fi
        grep 'larger than 64 MiB' error
        if cat large | "$0" verify "$1" --encryption-key-file /dev/stdin > error 2>&1; then exit 1; fi
        grep 'larger than 64 MiB' error"#;
    sh(directory.path(), script, &data);
}

#[test]
fn member_explains_that_it_reads_a_pipe_repeatedly() {
    let directory = tempfile::tempdir().unwrap();
    let script = r#"
        urls="--listen-client-urls http://127.0.0.1:0 --advertise-client-urls http://127.0.0.1:0"
        if echo "$1" | "$0" $urls --listen-peer-urls http://127.0.0.1:0 --encryption-key-file /dev/stdin 2> log; then exit 1; fi
        grep 'the key file is a pipe' log"#;
    sh(directory.path(), script, KEYS[0]);
}
