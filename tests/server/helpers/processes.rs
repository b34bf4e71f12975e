//! Shortcuts for clusters and commands that run the binary under test.

use std::path::Path;
use std::time::Duration;

use kelson_base::proto::etcdserverpb as pb;
use test_support::command::run;
use test_support::member::{Member, start_all};
use test_support::wait::WAIT_TIMEOUT;

use crate::helpers::KELSON;
use crate::helpers::clients::Connect;

/// Starts a three-member cluster.
pub async fn start_three(root: &Path) -> Vec<Member> {
    let mut members: Vec<_> = ["a", "b", "c"].iter().map(|name| Member::new(KELSON, root, name)).collect();
    start_all(&mut members).await;
    members
}

/// Waits until all members agree on a leader and returns its index.
pub async fn leader(members: &[Member]) -> usize {
    let agreed = async {
        loop {
            let statuses = members.iter().map(async |member| member.client().status(0).await.ok());
            let statuses: Option<Vec<pb::StatusResponse>> =
                futures_util::future::join_all(statuses).await.into_iter().collect();
            let index = statuses.and_then(|statuses| {
                let mut ids = statuses.iter().map(|status| status.header.as_ref().expect("a header").member_id);
                ids.position(|id| statuses.iter().all(|status| status.leader == id))
            });
            match index {
                Some(index) => return index,
                None => tokio::time::sleep(Duration::from_millis(50)).await,
            }
        }
    };
    tokio::time::timeout(WAIT_TIMEOUT, agreed).await.expect("one leader in the end")
}

/// Runs `kelson` with arguments that must fail and returns its stderr.
pub fn stderr_of_failure(args: &[&str]) -> String {
    let output = run(KELSON, args);
    assert!(!output.status.success(), "{args:?}: {}", String::from_utf8_lossy(&output.stdout));
    String::from_utf8(output.stderr).unwrap()
}
