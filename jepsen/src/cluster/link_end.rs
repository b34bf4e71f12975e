//! The endpoints of a network link, to which the bridge or the proxies apply a fault.

use super::namespaces::{address, clients_address};

/// The sender or receiver of traffic.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash, serde::Serialize)]
#[serde(rename_all = "snake_case")]
pub enum LinkEnd {
    /// A member.
    Member(u32),
    /// All clients.
    Clients,
}

impl LinkEnd {
    pub(super) fn address(self) -> String {
        match self {
            Self::Member(member) => address(member),
            Self::Clients => clients_address(),
        }
    }
}
