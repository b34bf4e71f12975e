//! Bytes on disk. Knows no clients, no Raft and no meaning of what it keeps; `state` and `raft` use it.

#[cfg_attr(not(feature = "full"), path = "compressed/absent.rs")]
pub mod compressed;
pub mod counted;
pub mod data_dir;
pub mod durable;
pub mod encrypted;
pub mod engine;
pub mod etcd_file;
pub mod etcd_wal;
pub mod fs;
pub mod log;
pub mod memory;
pub mod record;
pub mod room;
pub mod scratch;
pub mod shelf;
#[cfg_attr(not(feature = "full"), path = "sled/absent.rs")]
pub mod sled;
pub mod usage;
pub mod workplace;
