//! The configuration of a member that restarts itself.

use std::fs;
use std::io::Write;

use serde_json::json;

use super::*;

/// The configuration comes from a pipe, and the JWT key from a file that is deleted after the start.
#[tokio::test]
async fn restarted_member_keeps_the_files_that_it_read_at_startup() {
    let root = tempfile::tempdir().unwrap();
    let mut members = self_healing_members(root.path(), &["a", "b", "c"]);
    let key = root.path().join("jwt.key");
    fs::write(&key, "secret").unwrap();
    let config = json!({
        "name": "c",
        "data-dir": members[2].data,
        "listen-client-urls": members[2].client_url,
        "advertise-client-urls": members[2].client_url,
        "listen-peer-urls": members[2].peer_url,
        "initial-advertise-peer-urls": members[2].peer_url,
        "initial-cluster": initial_cluster(&members),
        "auth-token": format!("jwt,sign-method=HS256,priv-key={}", key.display()),
        "self-heal": true,
    });
    let mut piped = members.remove(2).with_flags(&["--config-file=/dev/stdin"]);
    piped.prepare = Box::new(move |command| {
        let (reader, mut writer) = std::io::pipe().unwrap();
        writer.write_all(config.to_string().as_bytes()).unwrap();
        command.stdin(reader);
    });
    members.push(piped);
    start_all(&mut members).await;
    fs::remove_file(&key).unwrap();

    // A removed member restarts, and learns from its own data and peers that it is not readmitted.
    let id = id_of(&members[2]).await;
    until("the member is removed", async || {
        let removed = members[0].client().cluster().member_remove(pb::MemberRemoveRequest { id }).await;
        removed.err().is_none_or(|error| error.code() == tonic::Code::NotFound)
    })
    .await;
    let (code, log) = members[2].wait_for_exit().await;
    assert!(code == Some(0) && log.contains("restarting this member") && log.contains("does not readmit"), "{log}");
    assert!(!log.contains("unrecognized environment variable"), "{log}");
}
