//! The operator's actions and their names.

/// Defines the enum, the list and the names from one table.
macro_rules! actions {
    ($($(#[doc = $doc:literal])+ $action:ident = $name:literal, weight $weight:literal;)+) => {
        /// An action of the operator.
        #[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
        pub enum Action {
            $($(#[doc = $doc])+ $action,)+
        }

        impl Action {
            /// All actions.
            pub const ALL: &[Self] = &[$(Self::$action,)+];

            /// The name in reports and on the command line.
            pub const fn name(self) -> &'static str {
                match self {
                    $(Self::$action => $name,)+
                }
            }

            /// The relative frequency.
            pub(super) const fn weight(self) -> usize {
                match self {
                    $(Self::$action => $weight,)+
                }
            }
        }
    };
}

actions! {
    /// Stops a member with SIGTERM and starts it.
    Stop = "stop", weight 1;
    /// Stops a member with SIGKILL and starts it.
    Kill = "kill", weight 2;
    /// Copies the files of stopped members.
    CopyStopped = "copy-stopped", weight 1;
    /// Copies the files of running members at one instant, as a volume snapshot does.
    CopyAtomic = "copy-atomic", weight 1;
    /// Copies the files of running members one by one, while a client writes.
    CopyRunning = "copy-running", weight 1;
    /// Moves the data directory.
    Move = "move", weight 1;
    /// Moves `member/` into a new data directory.
    MoveMember = "move-member", weight 2;
    /// Deletes any one file or directory.
    Delete = "delete", weight 6;
    /// Truncates any one file, or empties any one directory.
    Truncate = "truncate", weight 5;
    /// Renames any one file or directory in place.
    Rename = "rename", weight 2;
    /// Deletes `member/` or the data directory.
    DeleteMember = "delete-member", weight 1;
    /// Replaces any one file or directory with an older copy.
    SwapFile = "swap-file", weight 5;
    /// Replaces all files of one member with an older copy.
    SwapMember = "swap-member", weight 4;
    /// Replaces the files of all three members with copies of one instant.
    SwapCluster = "swap-cluster", weight 1;
    /// Moves the WAL and changes `--wal-dir` to match.
    MoveWal = "move-wal", weight 2;
    /// Changes `--wal-dir` without moving the WAL.
    WrongWalDir = "wrong-wal-dir", weight 1;
    /// Points `--wal-dir` at an older copy of the WAL.
    StaleWalDir = "stale-wal-dir", weight 1;
    /// Restores all members from one snapshot.
    Restore = "restore", weight 3;
    /// Copies a restored `member/` over the existing one.
    RestoreOver = "restore-over", weight 2;
    /// Restores all members, and starts them with the WAL from before the restore.
    RestoreOldWal = "restore-old-wal", weight 1;
    /// Restores one of three members.
    RestoreOne = "restore-one", weight 1;
    /// Restores one of three members from another snapshot than the other two.
    RestoreMixed = "restore-mixed", weight 1;
    /// Exports to etcd, writes there if etcd is available, and imports again.
    Import = "import", weight 2;
    /// Goes back to etcd's files from before the import, writes there, and starts kelson again.
    ReturnToEtcd = "return-to-etcd", weight 2;
    /// Starts etcd on kelson's directory by mistake.
    StartEtcd = "start-etcd", weight 1;

    // The incidents come last.
    /// Mounts data or WAL volumes after their members have started.
    LateMount = "late-mount", weight 2;
    /// Starts two members in turn without a volume, and later with it.
    ReturningVolume = "returning-volume", weight 2;
    /// Attaches a replaced disk again, for one start.
    StaleVolume = "stale-volume", weight 1;
    /// Attaches the volumes of two members to each other.
    SwappedVolumes = "swapped-volumes", weight 2;
    /// Starts all members without their volumes, and then one with them.
    NoVolumes = "no-volumes", weight 2;
    /// Restores one or two of three members, often after a disk replacement.
    PartialRestore = "partial-restore", weight 2;
    /// Replaces the disk of a member that still has `--force-new-cluster`.
    LeftoverFlag = "leftover-flag", weight 1;
    /// Replaces a disk after a second cluster has taken an address in `--initial-cluster`.
    ReusedAddress = "reused-address", weight 1;
    /// Blocks a member's peer connections in one direction.
    OneSidedLink = "one-sided-link", weight 1;
    /// Leaves the preferred leader of five members with links to only one. Runs alone.
    CutOffLeader = "cut-off-leader", weight 0;
}

impl Action {
    pub(super) const fn corrupts_one_file(self) -> bool {
        matches!(self, Self::Delete | Self::Truncate | Self::Rename | Self::SwapFile)
    }

    /// Returns true for an action that runs under a supervisor, with and without `--self-heal`.
    /// A sequence has only such actions, or none.
    pub const fn is_incident(self) -> bool {
        self as usize >= Self::LateMount as usize
    }

    pub(super) const fn starts_history(self) -> bool {
        matches!(
            self,
            Self::Restore
                | Self::RestoreOver
                | Self::RestoreOldWal
                | Self::RestoreMixed
                | Self::Import
                | Self::ReturnToEtcd
        )
    }

    pub(super) const fn cuts_links(self) -> bool {
        matches!(self, Self::OneSidedLink | Self::CutOffLeader)
    }

    /// Returns whether the action can run on a cluster of this size, with or without a real etcd.
    pub const fn is_possible(self, members: usize, has_etcd: bool) -> bool {
        match self {
            Self::SwapCluster | Self::RestoreOne | Self::RestoreMixed => members > 1,
            Self::StartEtcd => has_etcd,
            // The relays find the caller of a connection in `/proc`.
            _ if self.cuts_links() && !cfg!(target_os = "linux") => false,
            _ => members > 1 || !self.is_incident(),
        }
    }
}
