//! Checks of what Raft assumes but cannot verify: that a peer is the member it claims to be, that
//! no member has lost acknowledged data, that all members share one history and entry format, that
//! none lacks a key that the others have, and that disk writes finish in time and a snapshot finds space.

pub(crate) mod divergence;
pub(crate) mod encryption;
pub(crate) mod entry_format;
pub(crate) mod handshake;
pub(crate) mod hang_monitor;
pub(crate) mod history;
pub(crate) mod member_files;
pub(crate) mod peer_auth;
pub(crate) mod rejection;
pub(crate) mod restored_member;
pub(crate) mod rollback;
pub(crate) mod second_cluster;
pub(crate) mod slow_votes;
pub(super) mod superseded;
