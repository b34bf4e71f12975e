//! The assumptions about a disk under which a run judges a power cut, and their text for reports.

use super::Directories;

/// The damage to a page that was being written when the power failed.
#[derive(Clone, Copy, Debug, PartialEq, Eq, clap::ValueEnum, serde::Serialize)]
pub enum TornPages {
    /// Each sector of 512 bytes has its old or its new contents
    Sectors,
    /// The page may also be filled with garbage
    Garbage,
}

impl TornPages {
    /// Returns the flag that selects this model.
    pub fn flag(self) -> &'static str {
        match self {
            Self::Sectors => "--torn-pages=sectors",
            Self::Garbage => "--torn-pages=garbage",
        }
    }
}

/// Names both models and the flags for the other ones.
pub fn describe_model(directories: Directories, torn_pages: TornPages) -> String {
    let directories = match directories {
        Directories::Strict => {
            "--dirs=strict: a new or renamed file survives only after an fsync of its directory. If the server \
             relies on ext4 or XFS to keep it, pass --dirs=journal."
        }
        Directories::Journal => {
            "--dirs=journal: any fsync makes all new and renamed files survive, as on ext4 and XFS. The harsher \
             model is --dirs=strict."
        }
    };
    let pages = match torn_pages {
        TornPages::Sectors => "each unsynced sector is either old or new. The harsher model is --torn-pages=garbage.",
        TornPages::Garbage => {
            "an unsynced page may turn into garbage. If the server relies on atomic sector writes, pass \
             --torn-pages=sectors."
        }
    };
    format!("Power cuts assume this disk model:\n  {directories}\n  {}: {pages}", torn_pages.flag())
}
