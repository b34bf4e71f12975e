//! Tools that work on the data directory of a stopped member. Called by the binary.

mod damaged_files;
pub mod export;
pub mod inspect;
pub mod salvage;
pub mod standby;
pub mod verify;
