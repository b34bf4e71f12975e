//! What etcd 3.4, 3.5 and 3.6 left, taken over, and compared with what the same releases say when they are started on it.
//! `tests/fixtures/etcd-directories.py` made both.

use std::fmt::Write;
use std::process::Command;

use kelson::Config;
use serde_json::Value;

use crate::common::*;
use crate::gateway::ask;

/// What is another each time: leases have their whole time again, and older releases say twice what is wrong.
const PASSING: [&str; 5] = ["raft_term", "TTL", "token", "error", "clientURLs"];

fn settle(answer: &mut Value) {
    match answer {
        Value::Object(fields) => {
            fields.retain(|name, _| !PASSING.contains(&name.as_str()));
            // Those that end at the same time have no order.
            if let Some(Value::Array(leases)) = fields.get_mut("leases") {
                leases.sort_by_key(Value::to_string);
            }
            fields.values_mut().for_each(settle);
        }
        Value::Array(list) => list.iter_mut().for_each(settle),
        _ => {}
    }
}

async fn take_over(name: &str) {
    let fixture = format!("tests/fixtures/etcd-{name}");
    let data = tempfile::tempdir().unwrap();
    let archive = format!("{fixture}.tar.gz");
    assert!(Command::new("tar").args(["-xzf", &archive, "-C"]).arg(data.path()).status().unwrap().success());
    // What was restored and never ran is taken as it is.
    let migrate_from_etcd = !name.ends_with("restored");
    let config = Config { data_dir: Some(data.path().to_owned()), migrate_from_etcd, ..Config::for_test() };
    let member = Member::start_with(config).await;
    let (mut token, mut told) = (String::new(), String::new());
    for line in std::fs::read_to_string(format!("{fixture}.jsonl")).unwrap().lines() {
        let mut line: Value = serde_json::from_str(line).unwrap();
        let request = format!("POST /v3/{}", line["ask"].as_str().unwrap());
        let shown = [("authorization", &*token)];
        let shown = &shown[..usize::from(!token.is_empty())];
        let (_, answer) = ask(&member, &request, shown, &line["body"].to_string()).await;
        let mut answer: Value = serde_json::from_str(&answer).unwrap();
        if let Some(given) = answer["token"].as_str() {
            token = given.to_owned();
        }
        settle(&mut answer);
        settle(&mut line["answer"]);
        if answer != line["answer"] {
            writeln!(told, "{request} {}\n  etcd:   {}\n  kelson: {answer}", line["body"], line["answer"]).unwrap();
        }
    }
    member.shutdown().await;
    assert!(told.is_empty(), "{name} is seen otherwise:\n{told}");
}

#[tokio::test]
async fn what_etcd_stopped_in_order_left_is_as_etcd_sees_it() {
    for release in ["3.4.23", "3.5.1", "3.6.17"] {
        take_over(&format!("{release}-stopped")).await;
    }
}

/// Of 3.4 it was refused where a password had just been set, for that release hashed it when it applied the entry.
#[tokio::test]
async fn what_a_killed_etcd_left_is_as_etcd_sees_it() {
    for release in ["3.4.23", "3.5.1", "3.6.17"] {
        take_over(&format!("{release}-killed")).await;
    }
}

/// Of 3.4 it was refused, for that release leaves the members of the old cluster in the database.
#[tokio::test]
async fn what_etcds_tools_restored_is_as_etcd_sees_it() {
    for release in ["3.4.23", "3.5.1", "3.6.17"] {
        take_over(&format!("{release}-restored")).await;
    }
}
