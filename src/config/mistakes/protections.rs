//! Reports configurations that ask for encryption, backups, auditing or self-healing and would run
//! without it. Nothing else would reveal such a mistake before the protection is needed.

use std::collections::BTreeMap;
use std::fs::File;
use std::path::Path;

use strsim::osa_distance;

use super::values;
use crate::config::builder::ConfigBuilder;
use crate::config::text::letters;
use crate::config::{AuditLog, Backup, flags};

/// A feature that is off by default.
pub(in crate::config) struct Protection {
    /// The feature's name in messages.
    title: &'static str,
    /// The flags that turn it on. One is enough.
    pub switches: &'static [&'static str],
    /// The start of other names that an operator may guess, in the form of [`letters`].
    stem: &'static str,
}

pub(super) const ENCRYPTION: Protection =
    Protection { title: "encryption", switches: &["encryption-key-file", "encryption-kms"], stem: "encrypt" };
const BACKUPS: Protection = Protection { title: "backups", switches: &["backup-dir", "backup-url"], stem: "backup" };
const AUDIT: Protection = Protection { title: "the audit log", switches: &["audit-log"], stem: "audit" };

static PROTECTIONS: [Protection; 6] = [
    ENCRYPTION,
    BACKUPS,
    AUDIT,
    Protection { title: "self-healing", switches: &["self-heal"], stem: "selfheal" },
    Protection { title: "resyncing", switches: &["resync-from-peers"], stem: "resync" },
    Protection { title: "the spare role", switches: &["spare"], stem: "spare" },
];

/// The starts of other names for a switch, in the form of [`letters`].
const SYNONYMS: [(&str, &str); 5] = [
    ("encryptionkey", "encryptionkeyfile"),
    ("kmsendpoint", "encryptionkms"),
    ("kmssocket", "encryptionkms"),
    ("autoheal", "selfheal"),
    ("autopilot", "selfheal"),
];

/// Words and endings after which a name still locates or enables its feature, as in `AUDIT_LOG_PATH`.
/// Any other word, as in `AUDIT_LOG_MAXSIZE`, would not have turned the feature on.
const SWITCH_WORDS: &str = "addr address bucket dest destination dir directory ectory enable enabled endpoint file \
                            folder from gcs ing location log logging member mode name node on output path peers plugin \
                            s s3 socket storage store target to uri url";

/// A name that ends in one of [`SWITCH_WORDS`], but only tunes kube-apiserver's audit log.
const AUDIT_LOG_MODE: &str = "auditlogmode";

/// A name may differ from a switch by one edit for this many letters.
const LETTERS_PER_TYPO: usize = 4;

/// Returns false for a value that would leave a protection off under the right name too.
pub(in crate::config) fn is_enabling(value: &str) -> bool {
    !["", "0", "false", "no", "off"].contains(&value.trim().to_ascii_lowercase().as_str())
}

/// Returns the protection and the switch that `name` probably means. If `is_shared`, other programs
/// use such names too, as in `ETCD_BACKUP_SCHEDULE`, so only a close match counts.
pub(in crate::config) fn intended(name: &str, is_shared: bool) -> Option<(&'static Protection, &'static str)> {
    let name = letters(name);
    let prefixes = ["etcd", "kelson", "experimental", "enable"];
    let name = prefixes.iter().fold(name.as_str(), |name, prefix| name.strip_prefix(prefix).unwrap_or(name));
    if name == AUDIT_LOG_MODE || flags::all().any(|flag| letters(flag.name) == name && switched_by(flag.name).is_none())
    {
        return None;
    }
    let name = SYNONYMS.iter().find(|(start, _)| is_variant(name, start)).map_or(name, |(_, switch)| switch);
    let name = if name == "encryption" { "encryptionkeyfile" } else { name };
    PROTECTIONS.iter().find_map(|protection| {
        let distances = protection.switches.iter().map(|switch| (osa_distance(name, &letters(switch)), *switch));
        let (edits, switch) = distances.min()?;
        let expected = letters(switch);
        let edits_max = expected.len() / LETTERS_PER_TYPO - usize::from(is_shared);
        // Plaintext on a disk cannot be taken back, so every guess at encryption counts.
        let is_guess =
            is_variant(name, protection.stem) || protection.is_encryption() && name.starts_with(protection.stem);
        let is_match = edits <= edits_max
            || protection.switches.iter().any(|switch| is_variant(name, &letters(switch)))
            || is_guess && !is_shared;
        let completed = protection.switches.iter().copied().find(|switch| letters(switch).starts_with(name));
        is_match.then_some((protection, completed.unwrap_or(switch)))
    })
}

/// Returns true if `name` is `start`, followed only by [`SWITCH_WORDS`].
fn is_variant(name: &str, start: &str) -> bool {
    let Some(mut rest) = name.strip_prefix(start) else { return false };
    while let Some(word) = SWITCH_WORDS.split(' ').filter(|word| rest.starts_with(word)).max_by_key(|word| word.len()) {
        rest = &rest[word.len()..];
    }
    rest.is_empty()
}

/// Returns the protection that the flag `name` turns on.
pub(in crate::config) fn switched_by(name: &str) -> Option<&'static Protection> {
    PROTECTIONS.iter().find(|protection| protection.switches.contains(&name))
}

impl Protection {
    fn is_encryption(&self) -> bool {
        self.stem == ENCRYPTION.stem
    }

    pub(super) fn is_backups(&self) -> bool {
        self.stem == BACKUPS.stem
    }

    fn is_set(&self, builder: &ConfigBuilder) -> bool {
        self.switches.iter().any(|switch| builder.settings().get(switch).is_some_and(|value| !value.is_empty()))
    }

    /// Rejects the configuration for `mistake`, unless a valid setting decides on this protection.
    /// All settings must have been applied.
    pub fn require(&self, builder: &mut ConfigBuilder, mistake: &str, fix: &str) {
        if !self.is_set(builder) {
            builder.reject(format!("{mistake}, so {} would be off: {fix}", self.title));
        }
    }

    /// Like [`Self::require`], but the member starts, and only `check-config` fails.
    pub fn warn_if_off(&self, builder: &mut ConfigBuilder, mistake: &str, fix: &str) {
        if !self.is_set(builder) {
            builder.warn_unsafe(format!("{mistake}, which leaves {} off: {fix}", self.title));
        }
    }

    /// Handles a `value` of the switch `name` that `mistake` hides. Releases started with this.
    ///
    /// Encryption is turned on if its key exists, because plaintext on a disk cannot be taken back.
    /// The other protections stay off, because they act outside the member: a test copy with a hidden
    /// backup location would expire the backups of its original.
    pub fn handle_hidden(&self, builder: &mut ConfigBuilder, name: &str, value: &str, mistake: &str, fix: &str) {
        let has_key = match name {
            "encryption-key-file" => Path::new(value).is_file() && File::open(value).is_ok(),
            "encryption-kms" => value.strip_prefix("unix://").is_some_and(|socket| Path::new(socket).exists()),
            _ => false,
        };
        if let Some(flag) = flags::find(name).filter(|_| has_key && !self.is_set(builder))
            && flag.set(builder, value).is_ok()
        {
            builder.mark_given(flag.name);
            builder.warn_unsafe(format!("{mistake}: {fix}. The member encrypts its data with that key, so keep it"));
        }
        self.warn_if_off(builder, mistake, fix);
    }
}

/// Checks the command line, in `ignored`, which a configuration file has replaced.
pub(in crate::config) fn check_ignored_flags(builder: &mut ConfigBuilder, ignored: &ConfigBuilder) {
    for (name, value) in ignored.settings() {
        let mistake = format!("--{name} is ignored with a configuration file");
        values::check_ignored_retention(builder, name, false, &mistake);
        if let Some(protection) = switched_by(name).filter(|_| is_enabling(value)) {
            protection.require(builder, &mistake, &format!("set {name} in the file"));
        }
    }
}

/// Checks the switches that are empty on the command line, as an unset shell variable leaves them.
/// `values` has the last value of each flag that was not empty.
pub(in crate::config) fn check_empty_flags(builder: &mut ConfigBuilder, values: &BTreeMap<String, String>) {
    for protection in &PROTECTIONS {
        for name in protection.switches {
            if !builder.is_given(name) || protection.is_set(builder) {
                continue;
            }
            if let Some(value) = values.get(*name) {
                protection.handle_hidden(
                    builder,
                    name,
                    value,
                    &format!("--{name} is repeated as empty"),
                    "give it once",
                );
            } else {
                warn_empty(builder, name, &format!("--{name}"));
            }
        }
    }
}

/// Warns if the flag `name`, which `subject` gives an empty value, leaves a protection off.
pub(in crate::config) fn warn_empty(builder: &mut ConfigBuilder, name: &str, subject: &str) {
    if let Some(protection) = switched_by(name).filter(|protection| !protection.is_set(builder)) {
        builder.warn(format!("{subject} is empty, which leaves {} off", protection.title));
    }
}

/// Warns about settings that tune a protection that is off. They would not have turned it on, and
/// templates set them regardless, so they are no error.
pub(in crate::config) fn check_dependents(builder: &mut ConfigBuilder) {
    let is_backup_tuned =
        builder.config.backup != Backup::default() || builder.config.feature_gates.compresses_base_backups;
    let is_audit_tuned = builder.config.audit_log != AuditLog::default();
    for (protection, is_tuned) in [(BACKUPS, is_backup_tuned), (AUDIT, is_audit_tuned)] {
        let is_dependent = |name: &&str| name.starts_with(protection.stem) && !protection.switches.contains(name);
        let dependents: Vec<_> = builder.settings().keys().copied().filter(is_dependent).collect();
        if is_tuned && !protection.is_set(builder) {
            let (dependents, switches) = (dependents.join(" and --"), protection.switches.join(" or --"));
            builder.warn(format!("ignoring --{dependents}, because --{switches} is not set"));
        }
    }
}
