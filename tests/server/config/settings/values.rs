//! Sizes, missing units, zeros, and settings that a repeat or a second document hides.

use std::ffi::OsString;
use std::time::Duration;

use kelson::Config;
use kelson::config::{DiskReserve, Parsed};

use super::Shell;

/// Parses the arguments and variables, and checks that a start would log every unsafe setting.
fn parse(args: &[String], env: &[(OsString, OsString)]) -> Config {
    let parsed = Config::from_args(args.iter().map(OsString::from), env.to_vec()).unwrap();
    let Parsed::Run { config, warnings, .. } = parsed else { panic!("{args:?} starts no member") };
    assert!(config.unsafe_settings().iter().all(|warning| warnings.contains(warning)), "{warnings:?}");
    *config
}

fn from_file(content: &str) -> Config {
    let shell = Shell::new();
    shell.write("f", content);
    parse(&[format!("--config-file={}/f", shell.0.path().display())], &[])
}

/// Gives one setting as a flag, as a variable and in a file.
fn from_each_source(name: &str, value: &str) -> [Config; 3] {
    let variable = format!("KELSON_{}", name.to_uppercase().replace('-', "_"));
    [
        parse(&[format!("--{name}={value}")], &[]),
        parse(&[], &[(variable.into(), value.into())]),
        from_file(&format!("{name}: {value}")),
    ]
}

#[test]
fn every_size_accepts_units() {
    for (text, bytes) in [("2Gi", 2_u64 << 30), ("2G", 2_000_000_000), ("1.5GiB", 3 << 29), ("500 mb", 500_000_000)] {
        let check = |name, is_right: &dyn Fn(&Config) -> bool| {
            assert!(from_each_source(name, text).iter().all(is_right), "{name} {text}");
        };
        check("memory-limit", &|config| config.memory_limit_bytes == bytes);
        check("hot-bytes", &|config| config.hot_bytes == bytes);
        check("snapshot-log-bytes", &|config| config.snapshot_log_bytes == bytes);
        check("unread-answer-bytes", &|config| config.unread_answer_bytes as u64 == bytes);
        check("disk-reserve-bytes", &|config| config.disk_reserve == DiskReserve::Bytes(bytes));
        check("audit-log-maxsize", &|config| config.audit_log.size_megabytes == bytes.div_ceil(1 << 20));
    }
    for text in ["1.5", "1,5G", "G", ".G", "1.2.3G", "-1G", "2i", "99999999999T"] {
        Shell::new().assert_rejects(&format!("check-config --memory-limit={text}"), "invalid value");
    }
}

#[test]
fn retention_without_a_unit_or_of_zero_keeps_all_backups() {
    let bare = ["30", "604800", "2592000000"].map(|number| from_file(&format!("backup-retention: {number}")));
    for config in bare.into_iter().chain(from_each_source("backup-retention", "0")) {
        assert!(config.backup.retention > Duration::from_hours(100 * 365 * 24));
        assert_eq!(config.unsafe_settings().len(), 1);
    }
    Shell::new().assert_rejects("check-config --backup-dir=b --backup-retention=0s", "keeps all backups");
}

#[test]
fn duration_given_as_a_list_or_a_block_fails_the_check() {
    for value in ["{days: 30}", "[30d]", "\n  days: 30"] {
        let config = from_file(&format!("backup-retention: {value}\nbackup-interval: {value}"));
        assert!(config.backup.retention >= Duration::from_hours(30 * 24), "{value}");
        assert_eq!(config.backup.interval, Config::default().backup.interval);
        assert_eq!(config.unsafe_settings().len(), 2, "{value}");
    }
}

#[test]
fn other_implausible_values_take_the_default() {
    let default = Config::default();
    let config = from_file("backup-interval: 3600\nbackup-log-interval: 5\nreplace-dead-after: 300");
    assert_eq!(config.backup, default.backup);
    assert_eq!(config.autopilot().replace_dead_after, default.autopilot().replace_dead_after);
    assert_eq!(config.unsafe_settings().len(), 3);
    for (name, value) in [
        ("memory-limit", "2048"),
        ("disk-reserve-bytes", "512"),
        ("audit-log-filter", "method=Delete"),
        ("audit-log-filter", "user="),
    ] {
        for config in from_each_source(name, value) {
            assert_eq!((config.memory_limit_bytes, config.disk_reserve), (0, DiskReserve::Usual));
            assert_eq!(config.audit_log, default.audit_log);
            assert_eq!(config.unsafe_settings().len(), 1, "{name}");
        }
    }
    assert_eq!(from_file("audit-log: a\naudit-log-maxsize: 0").audit_log.files, 0);
    assert_eq!(from_file("audit-log: a\naudit-log-maxsize: 104857600").unsafe_settings().len(), 1);
}

#[test]
fn deliberate_values_keep_their_meaning() {
    let config = from_file(
        "backup-retention: 2s\nbackup-interval: 5e9\nbackup-log-interval: 1ms\nreplace-dead-after: 0\n\
         memory-limit: 1MiB\ndisk-reserve-bytes: -1\naudit-log-filter: method=KV/Put,method=Health,method=Campaign",
    );
    assert!(config.unsafe_settings().is_empty(), "{:?}", config.unsafe_settings());
    assert_eq!(config.backup.interval, Duration::from_secs(5));
}

#[test]
fn misplaced_backup_directory_is_reported() {
    let shell = Shell::new();
    shell.assert_rejects("check-config --backup-dir=~/b", "only a shell expands");
    // Scripts read the settings of a member that starts anyway.
    shell.assert_rejects("check-config --print --backup-dir=~/b", "--data-dir=default.etcd\n");
    for (dir, is_inside) in [("./d/b", true), ("d/../b", false), ("db", false)] {
        let output = shell.run(&format!("check-config --data-dir=d --backup-dir={dir}")).unwrap();
        assert_eq!(output.contains("inside the data directory"), is_inside, "{dir}");
    }
}

#[test]
fn hidden_key_encrypts_and_fails_the_check() {
    let shell = Shell::new();
    let keys = shell.0.path().join("keys");
    let line = format!("encryption-key-file: {}", keys.display());
    for config in [
        from_file(&format!("name: a\n---\n{line}")),
        from_file(&format!("{line}\nencryption-key-file:")),
        parse(&[format!("--encryption-key-file={}", keys.display()), "--encryption-key-file=".into()], &[]),
    ] {
        assert_eq!(config.encryption.key_file.as_ref(), Some(&keys));
        assert_eq!(config.unsafe_settings().len(), 1);
    }
}

#[test]
fn other_hidden_protections_stay_off_and_fail_the_check() {
    let shell = Shell::new();
    for content in [
        "name: a\n---\nencryption-key-file: missing",
        "{}\n---\nbackup-dir: b",
        "Audit-Log: a\naudit-log: ''",
        "self-heal: true\n<<: {self-heal: null}",
    ] {
        assert_eq!(from_file(content).unsafe_settings().len(), 1);
        shell.write("f", content);
        shell.assert_rejects("check-config --config-file=f", "which leaves");
    }
    assert_eq!(parse(&[], &[("ETCD_BACKUP_DIR".into(), "b".into())]).backup.dir, None);
    shell.assert_rejects("ETCD_BACKUP_DIRECTORY=b check-config", "leaves backups off");
    assert!(shell.run("check-config --backup-dir=").unwrap().contains("leaves backups off"));
}

#[test]
fn hidden_retention_deletes_nothing() {
    let config = from_file("backup-dir: b\n---\nbackup-retention: 90d\naudit-log-maxbackup: 0\nleader-priority: 2");
    assert!(config.backup.retention >= Duration::from_hours(90 * 24));
    assert_eq!(config.audit_log.files, 0);
    assert_eq!(config.unsafe_settings().len(), 3);
    assert_eq!(from_file("name: a\nbackup-dir:\nbackup-dir: b\n---\nname: [").name, "a");
}

#[test]
fn misspelt_or_replaced_retention_deletes_nothing() {
    let shell = Shell::new();
    shell.write("f", "backup-dir: b");
    let file = format!("--config-file={}/f", shell.0.path().display());
    let with_variable = |flag: &str, name: &str| parse(&[flag.to_owned()], &[(name.into(), "90d".into())]);
    for config in [
        from_file("backup-dir: b\nbackup-retension: 90d"),
        from_file("backup-dir: b\nbackup_retention_days: 90"),
        with_variable("--backup-dir=b", "KELSON_BACKUP_RETENSION"),
        with_variable("--backup-dir=b", "ETCD_BACKUP_RETENTION"),
        with_variable(&file, "KELSON_BACKUP_RETENTION"),
        parse(&[file.clone(), "--backup-retention=90d".into()], &[]),
    ] {
        assert!(config.backup.retention >= Duration::from_hours(90 * 24));
        assert_eq!(config.unsafe_settings().len(), 1);
    }
    assert_eq!(from_file("audit-log: a\naudit-log-maxbackups: 50").audit_log.files, 0);
    for config in [
        from_file("backup-retension: 90d"),
        from_file("backup-dir: b\nbackup-retention: 7d\nbackup-retension: 90d"),
        with_variable("--backup-dir=b", "ETCD_BACKUP_RETENTION_DAYS"),
    ] {
        assert_eq!(config.backup.retention, Config::default().backup.retention);
        assert!(config.unsafe_settings().is_empty());
    }
}

#[test]
fn empty_switch_warns_from_each_source() {
    let shell = Shell::new();
    shell.write("null", "encryption-key-file:");
    shell.write("empty", "encryption-key-file: ''");
    for line in [
        "check-config --encryption-key-file=",
        "KELSON_ENCRYPTION_KEY_FILE= check-config",
        "check-config --config-file=null",
        "check-config --config-file=empty",
    ] {
        assert!(shell.run(line).unwrap().contains("is empty, which leaves encryption off"), "{line}");
    }
    assert!(!shell.run("KELSON_ENCRYPTION_KMS= check-config --encryption-key-file=keys").unwrap().contains("empty"));
}

#[test]
fn variables_that_would_only_tune_a_protection_are_accepted() {
    let shell = Shell::new();
    for name in [
        "ETCD_AUDIT_LOG_MAXSIZE",
        "ETCD_AUDIT_LOG_MAXAGE",
        "ETCD_AUDIT_LOG_FORMAT",
        "ETCD_AUDIT_LOG_MODE",
        "ETCD_BACKUP_DIR_OWNER",
        "ETCD_ENCRYPTION_KMS_TIMEOUT",
        "ETCD_ENCRYPTION_KEY_ROTATION_DAYS",
        "ETCD_SPARE_COUNT",
        "KELSON_BACKUP_SCHEDULE",
        "KELSON_AUDIT_LOG_MAXAGE",
    ] {
        assert!(shell.run(&format!("{name}=100 check-config")).unwrap().contains("unrecognized"), "{name}");
    }
    for name in ["ETCD_SELF_HEALING_ENABLED", "KELSON_BACKUP_S3_BUCKET"] {
        shell.assert_rejects(&format!("{name}=1 check-config"), "would be off");
    }
}
