//! A member's [`Profile`]: the settings that the cluster needs while the member is down or has lost
//! its disk. Each member publishes its own before it serves (`raft::cluster_records`).

use std::collections::BTreeMap;

use aws_lc_rs::digest::{SHA256, digest};
use kelson_base::config::Config;
use serde::{Deserialize, Serialize};

use crate::raft::{self, Node, cluster_records};

/// Turns a member ID into the key of its profile: "kelson" and the number 2.
const KEY_MASK: u64 = 0x6b65_6c73_6f6e_0002;

/// The replicated settings of one member. A member without autopilot flags has the default, which
/// is not stored.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct Profile {
    /// `--replace-dead-after`, if it is set.
    pub(crate) replace_dead_after_ms: Option<u64>,
    /// See [`token_digest`].
    pub cluster_token: Option<u64>,
    /// The mount point of each of the member's directories.
    pub mounts: BTreeMap<String, String>,
    /// True for a member that took over from a lost ID and has not started yet.
    pub(crate) is_replacement: bool,
}

impl Profile {
    /// Returns the profile of a current or former member.
    pub(super) fn read(node: &Node, member_id: u64) -> Self {
        cluster_records::read(node.store(), member_id ^ KEY_MASK).unwrap_or_default()
    }

    /// Commits this profile for `member_id`, unless it is stored already.
    pub(super) async fn write(&self, node: &Node, member_id: u64) -> Result<(), raft::Error> {
        if *self != Self::read(node, member_id) {
            node.propose(cluster_records::write(member_id ^ KEY_MASK, self)).await?;
        }
        Ok(())
    }
}

/// Returns a non-zero digest of `--initial-cluster-token`, or of the discovery token that replaces
/// it.
pub(crate) fn token_digest(config: &Config) -> u64 {
    let token = if config.discovery.token.is_empty() { &config.initial_cluster_token } else { &config.discovery.token };
    digest(&SHA256, token.as_bytes()).as_ref()[..8].iter().fold(0, |number, byte| (number << 8) | u64::from(*byte)) | 1
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn stored_profile_stays_readable() {
        let fixture = r#"{"replace_dead_after_ms":0,"cluster_token":6121694497172326665,"mounts":{"/a/b":"/a"},"is_replacement":true}"#;
        let expected = Profile {
            replace_dead_after_ms: Some(0),
            cluster_token: Some(token_digest(&Config::default())),
            mounts: [("/a/b".to_owned(), "/a".to_owned())].into(),
            is_replacement: true,
        };
        assert_eq!(serde_json::from_str::<Profile>(fixture).unwrap(), expected);
    }
}
