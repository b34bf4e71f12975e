//! Reads the header of an earlier release's index image, in format 6 or 7. The image was a cache,
//! so it is not converted, but its position can prove that the WAL has lost entries.
//!
//! ```text
//! file := compressed(bytes:u64le  crc32:u32le  Header  ...)
//! ```

use prost::Message;

use crate::persist::applied_state::AppliedState;
use crate::storage::data_dir::DataDir;
use crate::storage::fs::{OpenMode, compressed};

const NAMES: [&str; 3] = ["records/image", "records/hibernated", "records/still"];
const HEADER_BYTES_MAX: u64 = 1 << 30;

#[derive(Message)]
struct Header {
    #[prost(bytes = "vec", tag = "2")]
    applied_state: Vec<u8>,
}

/// Returns the applied state of the index image, if there is a readable one.
pub fn image_state(dir: &DataDir) -> Option<AppliedState> {
    let file = NAMES.iter().find_map(|name| dir.disk().open(&dir.state_dir().join(name), OpenMode::Read).ok())?;
    let (file, mut prefix) = (compressed::reader(file).ok()?, [0; 12]);
    file.read_at(0, &mut prefix).ok()?;
    let (bytes, crc) = prefix.split_first_chunk()?;
    let mut header = vec![0; u64::from_le_bytes(*bytes).min(file.len().ok()?).min(HEADER_BYTES_MAX) as usize];
    file.read_at(prefix.len() as u64, &mut header).ok().filter(|_| crc32fast::hash(&header).to_le_bytes() == crc)?;
    AppliedState::decode(&Header::decode(&header[..]).ok()?.applied_state).ok()
}
