//! Remembers an `undo` plan between runs. Otherwise adding `--apply`, or repeating the
//! command, would plan again and overwrite writes that the operator has never seen.

use std::io::{self, Write};
use std::path::PathBuf;
use std::{env, fs};

use ring::digest::{SHA256, digest};
use serde::{Deserialize, Serialize};

use super::{Keys, base64, failure};
use crate::args::ExitError;

/// The two points that determine a plan's writes. Stored as JSON.
#[derive(Serialize, Deserialize)]
pub(super) struct Plan {
    /// The revision that `--to` selected.
    pub to: i64,
    /// The cluster's revision when the plan was made.
    pub planned_at: i64,
}

/// The path of a plan, or `None` if the user has no home directory.
pub(super) struct PlanFile(Option<PathBuf>);

impl PlanFile {
    pub fn new(cluster_id: u64, keys: &Keys, to: &str) -> Self {
        let hash = digest(&SHA256, [&base64(&keys.key), &base64(&keys.range_end), to].join(" ").as_bytes());
        let name: String = hash.as_ref()[..16].iter().map(|byte| format!("{byte:02x}")).collect();
        let dir = |variable| env::var_os(variable).map(PathBuf::from).filter(|path| path.is_absolute());
        let state_dir = dir("XDG_STATE_HOME").or_else(|| Some(env::home_dir()?.join(".local/state")));
        Self(state_dir.map(|dir| dir.join(format!("kelson/undo-{cluster_id:016x}-{name}.json"))))
    }

    pub fn load(&self) -> Result<Option<Plan>, ExitError> {
        let Some(path) = &self.0 else { return Ok(None) };
        match fs::read(path).and_then(|bytes| Ok(serde_json::from_slice(&bytes)?)) {
            Ok(plan) => Ok(Some(plan)),
            Err(error) if matches!(error.kind(), io::ErrorKind::NotFound | io::ErrorKind::NotADirectory) => Ok(None),
            Err(error) => Err(failure(format!(
                "cannot read the plan in {}: {error}; pass --planned-at, or plan again without --apply",
                path.display()
            ))),
        }
    }

    pub fn save(&self, plan: &Plan) -> io::Result<()> {
        let path = self.0.as_ref().ok_or_else(|| io::Error::other("no home directory"))?;
        let dir = path.parent().expect("the path ends in a file name");
        fs::create_dir_all(dir)?;
        let mut file = tempfile::NamedTempFile::new_in(dir)?;
        file.write_all(&serde_json::to_vec(plan)?)?;
        file.as_file().sync_all()?;
        file.persist(path)?;
        fs::File::open(dir)?.sync_all()
    }
}
