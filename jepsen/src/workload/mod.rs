//! Workloads, the equivalent of Jepsen's generators. Each chooses requests from a seed and from its
//! client's earlier responses, and performs no I/O itself.

pub mod append;
pub mod bank;
mod compactor;
pub mod expiring;
pub mod kubernetes;
pub mod lease;
pub mod lock;
pub mod mix;
pub mod permissions;
pub mod reader;
pub mod register;
pub mod script;
pub mod set;
pub mod watched;
pub mod wr;

use crate::history::op::Request;
use crate::rng::Rng;
use script::Script;

/// The workloads of `jepsen run`.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
pub enum Kind {
    /// Single keys: reads, writes, compare-and-set, deletes.
    Register,
    /// List-append transactions.
    Append,
    /// Transactions of blind writes and reads.
    Wr,
    /// Elements added to sets.
    Set,
    /// Transfers between accounts.
    Bank,
    /// A counter.
    Counter,
    /// Many watches over a busy store.
    Watch,
    /// Leases with keys.
    Lease,
    /// A lock with fencing.
    Lock,
    /// An election with fencing.
    Election,
    /// Lists, watches and guarded updates.
    Kubernetes,
    /// Transactions of up to a hundred blind writes.
    Wide,
    /// Registers with 90% reads.
    Reads,
    /// Unprivileged users whose permissions are concurrently granted and revoked.
    Permissions,
    /// Random requests from the whole API. See [`crate::api`].
    Api,
}

impl Kind {
    /// All workloads.
    pub const ALL: [Self; 15] = [
        Self::Register,
        Self::Append,
        Self::Wr,
        Self::Set,
        Self::Bank,
        Self::Counter,
        Self::Watch,
        Self::Lease,
        Self::Lock,
        Self::Election,
        Self::Kubernetes,
        Self::Wide,
        Self::Reads,
        Self::Permissions,
        Self::Api,
    ];

    /// Returns the name used on the command line and in `plan.json`.
    pub fn name(self) -> &'static str {
        match self {
            Self::Register => "register",
            Self::Append => "append",
            Self::Wr => "wr",
            Self::Set => "set",
            Self::Bank => "bank",
            Self::Counter => "counter",
            Self::Watch => "watch",
            Self::Lease => "lease",
            Self::Lock => "lock",
            Self::Election => "election",
            Self::Kubernetes => "kubernetes",
            Self::Wide => "wide",
            Self::Reads => "reads",
            Self::Permissions => "permissions",
            Self::Api => "api",
        }
    }

    /// Looks up a workload by name.
    pub fn of(name: &str) -> Option<Self> {
        Self::ALL.into_iter().find(|kind| kind.name() == name)
    }

    /// Creates the script of one client. Panics for [`Kind::Api`], which has a driver instead.
    pub fn script(self, process: u32, rng: Rng) -> Box<dyn Script> {
        self.script_on(process, rng, None)
    }

    /// Returns the default number of keys in use at a time, if the workload supports that setting.
    pub fn keys(self) -> Option<u64> {
        match self {
            Self::Register | Self::Reads => Some(register::KEYS),
            Self::Append => Some(append::KEYS),
            Self::Wr => Some(wr::KEYS),
            _ => None,
        }
    }

    /// Creates the script of one client, limited to `keys` keys at a time.
    pub fn script_on(self, process: u32, rng: Rng, keys: Option<u64>) -> Box<dyn Script> {
        let at_most = |own: u64| keys.map_or(own, |keys| keys.clamp(1, own));
        match self {
            Self::Register => Box::new(register::Register::new(rng).on(at_most(register::KEYS))),
            Self::Reads => Box::new(register::Register::reading(rng).on(at_most(register::KEYS))),
            Self::Append => Box::new(append::Append::new(rng).on(at_most(append::KEYS))),
            Self::Wr => Box::new(wr::Wr::new(rng).on(at_most(wr::KEYS))),
            Self::Wide => Box::new(wr::Wr::wide(rng)),
            Self::Set => Box::new(set::Set::new(rng)),
            Self::Bank => Box::new(bank::Bank::new(rng)),
            Self::Counter => Box::new(bank::Counter::new(rng)),
            Self::Watch => Box::new(watched::Watched::new(process, rng)),
            Self::Lease => Box::new(lease::Lease::new(process, rng)),
            Self::Lock => Box::new(lock::Lock::new(lock::LOCK, rng)),
            Self::Election => Box::new(lock::Lock::new(lock::ELECTION, rng)),
            Self::Kubernetes => Box::new(kubernetes::Kubernetes::new(process, rng)),
            Self::Permissions => permissions::script(process, rng),
            Self::Api => unreachable!("the api workload has no scripts"),
        }
    }

    /// Returns true if the workload enables authentication. The harness then acts as root, and some
    /// clients as guests.
    pub fn has_users(self) -> bool {
        matches!(self, Self::Permissions | Self::Api)
    }

    /// Returns the prefix of the leased keys, if the workload has any.
    pub fn leased(self) -> Option<&'static str> {
        match self {
            Self::Lease => Some(lease::PREFIX),
            Self::Lock => Some(lock::LOCK),
            Self::Election => Some(lock::ELECTION),
            _ => None,
        }
    }

    /// Returns the reads that fetch the final state from each member after the workload stops.
    pub fn final_reads(self) -> Vec<Request> {
        match self {
            Self::Register | Self::Reads => vec![Request::list(register::PREFIX)],
            Self::Append => vec![Request::list(append::PREFIX)],
            Self::Wr | Self::Wide => vec![Request::list(wr::PREFIX)],
            Self::Set => vec![Request::list(set::KEYS), Request::get(set::LIST)],
            Self::Bank => vec![Request::list(bank::ACCOUNTS)],
            Self::Counter => vec![Request::get(bank::COUNTER)],
            Self::Watch => vec![Request::list(watched::PREFIX)],
            Self::Lease => vec![Request::list(lease::PREFIX)],
            Self::Lock | Self::Election => vec![Request::list(lock::ELEMENTS)],
            Self::Kubernetes => vec![Request::list(kubernetes::PREFIX)],
            Self::Permissions => vec![Request::list(permissions::PREFIX)],
            Self::Api => Vec::new(),
        }
    }
}
