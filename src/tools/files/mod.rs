//! Reads backups and writes snapshot files, for the commands that save, restore or search them.

pub mod backups;
pub mod download;
pub mod plaintext;
pub mod staged_file;
