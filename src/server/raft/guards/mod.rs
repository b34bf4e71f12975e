//! Checks of what Raft assumes but cannot verify: that a peer is the member it claims to be, that
//! no member has lost acknowledged data, that all members share one history and entry format, that
//! none lacks a key that the others have, and that disk writes finish in time and a snapshot finds space.

pub mod divergence;
pub mod encryption;
pub mod entry_format;
pub mod handshake;
pub mod hang_monitor;
pub mod history;
pub mod member_files;
pub mod peer_auth;
pub mod rejection;
pub mod restored_member;
pub mod rollback;
pub mod second_cluster;
pub mod slow_votes;
pub(super) mod superseded;
