//! The flags that define the member of a standby directory. A migration takes several commands, so
//! the directory records them for a command that omits them.

use std::collections::BTreeMap;

use kelson_base::config::{Config, Url};
use kelson_store::persist::applied_state::AppliedState;
use kelson_store::storage::data_dir::DataDir;
use kelson_store::storage::fs;
use serde::{Deserialize, Serialize};

use super::recovery_error;
use crate::bootstrap::Error;

pub(super) const FILE: &str = "standby-member.json";
const FORMAT: u32 = 1;

/// Tells which of the member's flags a command was given. The others keep their recorded values.
#[derive(Clone, Copy, Debug, Default)]
pub struct GivenFlags {
    /// `--initial-advertise-peer-urls`
    pub peer_urls: bool,
    /// `--initial-cluster-token`
    pub token: bool,
}

#[derive(Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(super) struct MemberFlags {
    format: u32,
    peer_urls: Vec<String>,
    token: String,
}

impl MemberFlags {
    pub(crate) fn of(config: &Config) -> Self {
        let peer_urls = config.initial_advertise_peer_urls.iter().map(ToString::to_string).collect();
        Self { format: FORMAT, peer_urls, token: config.initial_cluster_token.clone() }
    }

    /// Reads the recorded flags, or records the first ones. Earlier releases wrote no such file, so
    /// the peer URLs in `applied_state` take precedence over those in `config`.
    pub(crate) fn load_or_record(
        dir: &DataDir,
        config: &Config,
        applied_state: Option<&AppliedState>,
    ) -> Result<Self, Error> {
        let path = dir.root().join(FILE);
        if dir.disk().exists(&path)? {
            let flags = Self::decode(&fs::read(&**dir.disk(), &path)?);
            return flags.ok_or_else(|| {
                recovery_error(format!("{} is corrupt; remove it, and pass the member's flags again", path.display()))
            });
        }
        let mut flags = Self::of(config);
        if let Some((_, member)) = applied_state.and_then(|state| state.membership.nodes().next()) {
            flags.peer_urls.clone_from(&member.peer_urls);
        }
        flags.save(dir)?;
        Ok(flags)
    }

    fn decode(json: &[u8]) -> Option<Self> {
        serde_json::from_slice(json).ok().filter(|flags: &Self| flags.format == FORMAT && !flags.peer_urls.is_empty())
    }

    pub(crate) fn save(&self, dir: &DataDir) -> Result<(), Error> {
        let json = serde_json::to_vec(self).map_err(recovery_error)?;
        let path = dir.root().join(FILE);
        fs::replace(&**dir.disk(), &path, &json)
            .map_err(|error| recovery_error(format!("cannot write {}: {error}", path.display())))
    }

    /// Returns `config` with the recorded value of each flag that is not `given`.
    pub(crate) fn complete(&self, config: &Config, given: GivenFlags) -> Result<Config, Error> {
        let mut config = config.clone();
        if !given.peer_urls {
            let urls = Url::parse_list(&self.peer_urls.join(",")).map_err(recovery_error)?;
            config.initial_cluster = BTreeMap::from([(config.name.clone(), urls.clone())]);
            config.initial_advertise_peer_urls = urls;
        }
        if !given.token {
            config.initial_cluster_token.clone_from(&self.token);
        }
        Ok(config)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn format_1_is_read_and_others_are_refused() {
        let json = r#"{"format":1,"peer_urls":["http://10.0.0.9:2380"],"token":"site-b"}"#;
        let flags = MemberFlags::decode(json.as_bytes()).unwrap();
        let config = flags.complete(&Config::default(), GivenFlags::default()).unwrap();
        assert_eq!(serde_json::to_string(&MemberFlags::of(&config)).unwrap(), json);
        assert_eq!(MemberFlags::decode(json.replace(":1,", ":2,").as_bytes()), None);
        assert_eq!(MemberFlags::decode(&json.as_bytes()[..20]), None);
    }
}
