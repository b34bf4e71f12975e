//! Counts the calls that this process makes to a cluster, its own and those that it forwards.
//! `switch::census` subtracts them from the members' counters to find the other clients.

use std::sync::Arc;

use parking_lot::Mutex;
use tokio::sync::RwLock;

/// A kind of call that fails or returns stale data on a side that a switch has left.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Use {
    /// A change of keys or leases.
    Write,
    /// A stream of events.
    Watch,
    /// A keep-alive stream.
    KeepAlive,
    /// A call that waits for a lock or an election.
    Wait,
    /// A range request.
    Read,
    /// A call of the alarm API. It shows no client, but `etcdctl endpoint health` sends one with each read.
    Alarm,
}

/// A number for each [`Use`].
pub(crate) type Counts = [i64; Use::ALL.len()];

impl Use {
    /// All kinds, in the order of their indexes in [`Counts`].
    pub(crate) const ALL: [Self; 6] = [Self::Write, Self::Watch, Self::KeepAlive, Self::Wait, Self::Read, Self::Alarm];

    /// Classifies a gRPC method. Status calls and backups have no kind.
    pub(crate) fn of(service: &str, method: &str) -> Option<Self> {
        Some(match method {
            _ if service.ends_with("grpc.health.v1.Health") => return None,
            "Put" | "Txn" | "DeleteRange" | "Compact" | "LeaseGrant" | "LeaseRevoke" => Self::Write,
            "Unlock" | "Proclaim" | "Resign" => Self::Write,
            "Watch" | "Observe" => Self::Watch,
            "LeaseKeepAlive" => Self::KeepAlive,
            "Lock" | "Campaign" => Self::Wait,
            "Range" | "RangeStream" | "Leader" => Self::Read,
            "Alarm" => Self::Alarm,
            _ => return None,
        })
    }

    /// Returns true if a call of this kind stays open while its client is idle.
    pub(crate) fn stays_open(self) -> bool {
        matches!(self, Self::Watch | Self::KeepAlive | Self::Wait)
    }
}

/// The calls to one cluster. A member counts a call after it starts here, and before it ends here.
#[derive(Default)]
pub(crate) struct Tally {
    started: Mutex<Counts>,
    ended: Mutex<Counts>,
    /// Shared by the forwarded writes in flight. The census takes it to read exact counts.
    pub writes: RwLock<()>,
}

/// A call in flight. It ends when this is dropped.
pub(crate) struct Call(Arc<Tally>, Use);

impl Tally {
    /// Counts a call that is about to be sent.
    pub(crate) fn start(self: &Arc<Self>, kind: Use) -> Call {
        self.started.lock()[kind as usize] += 1;
        Call(self.clone(), kind)
    }

    /// Returns the number of calls that have started.
    pub(crate) fn started(&self) -> Counts {
        *self.started.lock()
    }

    /// Returns the number of calls that have ended.
    pub(crate) fn ended(&self) -> Counts {
        *self.ended.lock()
    }
}

impl Drop for Call {
    fn drop(&mut self) {
        self.0.ended.lock()[self.1 as usize] += 1;
    }
}
