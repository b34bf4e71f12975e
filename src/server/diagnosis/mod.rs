//! Finds problems in the status and metrics of a cluster. This module sends no requests:
//! `kelson explain` collects the data as a client, and `api::findings` collects it from a member's peers.

pub mod autopilot;
pub mod cluster;
pub mod encryption;
pub mod rules;
pub mod scrape;
