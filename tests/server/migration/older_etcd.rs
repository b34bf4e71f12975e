//! Imports data directories written by etcd 3.4, 3.5 and 3.6, and compares kelson's responses with
//! those of the same etcd release on the same directory. `tests/fixtures/etcd-directories.py`
//! generates the directories and the responses.

use std::fmt::Write;
use std::process::Command;

use kelson::Config;
use serde_json::Value;

use crate::api::gateway::http_request;
use crate::helpers::test_server::TestServer;

/// Fields excluded from the comparison. They vary between runs (lease TTLs restart, for example),
/// and older releases duplicate the message in `error`.
const VOLATILE_FIELDS: [&str; 5] = ["raft_term", "TTL", "token", "error", "clientURLs"];

fn normalize(response: &mut Value) {
    match response {
        Value::Object(fields) => {
            fields.retain(|name, _| !VOLATILE_FIELDS.contains(&name.as_str()));
            // Leases that expire at the same time are listed in any order.
            if let Some(Value::Array(leases)) = fields.get_mut("leases") {
                leases.sort_by_key(Value::to_string);
            }
            fields.values_mut().for_each(normalize);
        }
        Value::Array(list) => list.iter_mut().for_each(normalize),
        _ => {}
    }
}

async fn assert_imports(name: &str) {
    let fixture = format!("tests/fixtures/etcd-{name}");
    let data = tempfile::tempdir().unwrap();
    let archive = format!("{fixture}.tar.gz");
    assert!(Command::new("tar").args(["-xzf", &archive, "-C"]).arg(data.path()).status().unwrap().success());
    // A restored directory that etcd never started is imported without the flag.
    let migrate_from_etcd = !name.ends_with("restored");
    let config = Config { data_dir: Some(data.path().to_owned()), migrate_from_etcd, ..Config::for_test() };
    let member = TestServer::start_with(config).await;
    let (mut token, mut told) = (String::new(), String::new());
    for line in std::fs::read_to_string(format!("{fixture}.jsonl")).unwrap().lines() {
        let mut line: Value = serde_json::from_str(line).unwrap();
        let request = format!("POST /v3/{}", line["ask"].as_str().unwrap());
        let shown = [("authorization", &*token)];
        let shown = &shown[..usize::from(!token.is_empty())];
        let (_, response) = http_request(&member, &request, shown, &line["body"].to_string()).await;
        let mut response: Value = serde_json::from_str(&response).unwrap();
        if let Some(given) = response["token"].as_str() {
            token = given.to_owned();
        }
        normalize(&mut response);
        normalize(&mut line["answer"]);
        if response != line["answer"] {
            writeln!(told, "{request} {}\n  etcd:   {}\n  kelson: {response}", line["body"], line["answer"]).unwrap();
        }
    }
    member.shutdown().await;
    assert!(told.is_empty(), "{name} is seen otherwise:\n{told}");
}

#[tokio::test]
async fn imports_directory_of_cleanly_stopped_etcd() {
    for release in ["3.4.23", "3.5.1", "3.6.17"] {
        assert_imports(&format!("{release}-stopped")).await;
    }
}

/// Includes a password set just before the kill. etcd 3.4 hashes it only when applying the entry.
#[tokio::test]
async fn imports_directory_of_killed_etcd() {
    for release in ["3.4.23", "3.5.1", "3.6.17"] {
        assert_imports(&format!("{release}-killed")).await;
    }
}

/// etcd 3.4's restore leaves the old cluster's members in the database, which the import must
/// tolerate.
#[tokio::test]
async fn imports_directory_restored_by_etcd_tools() {
    for release in ["3.4.23", "3.5.1", "3.6.17"] {
        assert_imports(&format!("{release}-restored")).await;
    }
}
