//! Finds values of kelson's own settings that would delete data or defeat a protection, such as a
//! number without its unit. Earlier releases started with them, so the member takes a safe value and
//! warns. Only `kelson check-config` fails.

use std::path::{Path, absolute};
use std::time::Duration;

use strsim::osa_distance;

use crate::config::builder::ConfigBuilder;
use crate::config::go_parse::parse_uint;
use crate::config::text::letters;
use crate::config::{Config, flags};

/// The longest duration that a flag accepts, which is 292 years.
const FOREVER: &str = "2562047h";

/// Durations, each with the least plausible number of nanoseconds. A smaller number was meant in
/// another unit: a year in milliseconds reads as 32 s.
const DURATIONS: [(&str, Duration); 4] = [
    ("backup-retention", Duration::from_secs(60)),
    ("backup-interval", Duration::from_secs(1)),
    ("backup-log-interval", Duration::from_millis(10)),
    ("replace-dead-after", Duration::from_secs(1)),
];
/// Sizes, each with the least plausible number of bytes.
const SIZES: [(&str, u64); 2] = [("memory-limit", 8 << 20), ("disk-reserve-bytes", 1 << 20)];
/// An audit log size from which the number was meant as bytes.
const AUDIT_MEGABYTES_IMPLAUSIBLE: u64 = 1_000_000;
/// The name of a retention may have this many typing errors.
const RETENTION_TYPOS_MAX: usize = 2;

impl Config {
    /// Returns the warnings from parsing that make `kelson check-config` fail.
    #[doc(hidden)]
    pub fn unsafe_settings(&self) -> &[String] {
        &self.feature_gates.unsafe_settings
    }

    /// Replaces the zeros that would delete data, in a configuration that a program has built. Returns
    /// the warnings to log.
    pub(crate) fn correct_zeros(&mut self) -> Vec<String> {
        let mut builder = ConfigBuilder::default();
        builder.config.backup = self.backup.clone();
        builder.config.audit_log = self.audit_log.clone();
        correct_zeros(&mut builder);
        self.backup = builder.config.backup;
        self.audit_log = builder.config.audit_log;
        builder.config.feature_gates.unsafe_settings
    }
}

/// Replaces and reports unsafe values. All settings must have been applied.
pub(in crate::config) fn correct(builder: &mut ConfigBuilder) {
    correct_missing_units(builder);
    correct_zeros(builder);
    correct_audit_filter(builder);
    check_directories(builder);
}

fn correct_missing_units(builder: &mut ConfigBuilder) {
    for (name, least) in DURATIONS {
        // `file` appends this unit to a bare number.
        let nanos = builder.settings().get(name).and_then(|text| text.strip_suffix("ns")?.parse::<u64>().ok());
        if let Some(nanos) = nanos.filter(|&nanos| nanos > 0 && Duration::from_nanos(nanos) < least) {
            let mistake = format!("--{name} is {nanos} nanoseconds; add a unit such as s, m, h or d");
            take_safe_value(builder, name, &mistake);
        }
    }
    for (name, least) in SIZES {
        let bytes = builder.settings().get(name).and_then(|text| parse_uint(text).ok());
        if let Some(bytes) = bytes.filter(|bytes| (1..least).contains(bytes)) {
            take_safe_value(builder, name, &format!("--{name} is {bytes} bytes; add a unit such as MiB or GiB"));
        }
    }
    let megabytes = builder.settings().get("audit-log-maxsize").and_then(|text| parse_uint(text).ok());
    if let Some(megabytes) = megabytes.filter(|&megabytes| megabytes >= AUDIT_MEGABYTES_IMPLAUSIBLE) {
        builder.warn_unsafe(format!(
            "--audit-log-maxsize is {megabytes} MiB, so the audit log may fill its disk; add a unit such as B or MiB"
        ));
    }
}

fn correct_zeros(builder: &mut ConfigBuilder) {
    if builder.config.backup.retention.is_zero() {
        let mistake =
            "--backup-retention is 0, which would delete every earlier restore point; set a period such as 7d";
        take_safe_value(builder, "backup-retention", mistake);
    }
    let audit = &builder.config.audit_log;
    if audit.path.is_some() && audit.size_megabytes == 0 && audit.files > 0 {
        let mistake = "--audit-log-maxsize is 0, which does not turn rotation off; set a size such as 100MiB";
        take_safe_value(builder, "audit-log-maxbackup", mistake);
    }
    // This meaning of 0 is documented, so it is no mistake.
    if builder.config.autopilot().replace_dead_after.as_millis() == 0 {
        builder.warn("with --replace-dead-after=0, no spare replaces a dead voter".into());
    }
}

fn correct_audit_filter(builder: &mut ConfigBuilder) {
    if let Some(term) = builder.config.audit_log.filter.impossible_term() {
        let mistake = format!("no request matches {term} in --audit-log-filter; correct the name");
        take_safe_value(builder, "audit-log-filter", &mistake);
    }
}

/// Keeps all backups or audit logs if an ignored setting called `name` was meant as their retention,
/// because the default could delete what the operator wants to keep. If `is_shared`, other programs
/// use such names too, so only the exact name counts. All valid settings must have been applied.
pub(in crate::config) fn check_ignored_retention(
    builder: &mut ConfigBuilder,
    name: &str,
    is_shared: bool,
    mistake: &str,
) {
    let Config { backup, audit_log, .. } = &builder.config;
    let retentions = [
        ("backup-retention", backup.dir.is_some() || !backup.url.is_empty()),
        ("audit-log-maxbackup", audit_log.path.is_some()),
    ];
    let name = letters(name);
    let name = name.strip_prefix("kelson").unwrap_or(&name);
    for (flag, is_in_use) in retentions {
        let expected = letters(flag);
        let is_close = name.starts_with(&expected) || osa_distance(name, &expected) <= RETENTION_TYPOS_MAX;
        if is_in_use && !builder.is_given(flag) && (name == expected || is_close && !is_shared) {
            take_safe_value(builder, flag, &format!("{mistake}: set {flag}, or remove it"));
        }
    }
}

/// Sets the flag `name` to the value that loses nothing, whatever the operator meant.
pub(in crate::config) fn take_safe_value(builder: &mut ConfigBuilder, name: &str, mistake: &str) {
    let flag = flags::find(name).expect("the flag is in the table");
    let (value, effect) = match name {
        "backup-retention" => (FOREVER, "keeps all backups"),
        "audit-log-maxbackup" => ("0", "keeps all rotated files"),
        "audit-log-filter" => ("", "ignores the filter"),
        _ => (flag.default, "uses the default"),
    };
    // A flag that was never set has its default already.
    if value != flag.default || builder.settings().contains_key(name) {
        flag.set(builder, value).expect("the safe value is valid");
    }
    builder.warn_unsafe(format!("{mistake}. Until then, the member {effect}"));
}

/// No path is changed, because the directory may already hold data. None is opened either, because a
/// backup volume that hangs must not delay a start.
fn check_directories(builder: &mut ConfigBuilder) {
    for name in ["data-dir", "wal-dir", "backup-dir"] {
        if builder.settings().get(name).is_some_and(|path| path.starts_with('~')) {
            let warning = format!("--{name} starts with ~, which only a shell expands; use an absolute path");
            // etcd accepts this in its own flags.
            if name == "backup-dir" { builder.warn_unsafe(warning) } else { builder.warn(warning) }
        }
    }
    let config = &builder.config;
    let Some(backups) = config.backup.dir.as_deref().or(config.backup.url.strip_prefix("file://").map(Path::new))
    else {
        return;
    };
    let given_dir = config.data_dir.clone().filter(|_| builder.is_given("data-dir"));
    let data_dir = given_dir.or_else(|| Some(format!("{}.etcd", config.name).into()));
    if [&data_dir, &config.wal_dir].into_iter().flatten().any(|dir| is_inside(backups, dir)) {
        builder.warn(
            "the backup directory is inside the data directory or the WAL directory, and would be lost with it; \
             put --backup-dir on another disk"
                .into(),
        );
    }
}

fn is_inside(path: &Path, dir: &Path) -> bool {
    let (Ok(path), Ok(dir)) = (absolute(path), absolute(dir)) else { return false };
    path.strip_prefix(dir).is_ok_and(|rest| !rest.starts_with(".."))
}
