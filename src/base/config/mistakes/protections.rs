//! Rejects configurations that ask for a protection, such as encryption or client certificates, and
//! would run without it. Nothing else would reveal such a mistake before the protection is needed.
//!
//! `args`, `file` and `variables` report every setting that they did not apply, after they have
//! applied the others.

use std::sync::LazyLock;

use strsim::osa_distance;

use crate::config::builder::ConfigBuilder;
use crate::config::flag::Flag;
use crate::config::go_parse::parse_bool;
use crate::config::text::letters;
use crate::config::{AuditLog, Backup, Config, flags};

/// A feature that is off by default.
pub(in crate::config) struct Protection {
    /// The feature's name in messages.
    title: &'static str,
    /// The flags that turn it on. One is enough.
    pub switches: &'static [&'static str],
    /// The block of the configuration file that has its keys, or `None` for the top level.
    block: Option<&'static str>,
}

const fn general(title: &'static str, switches: &'static [&'static str]) -> Protection {
    Protection { title, switches, block: None }
}

const fn for_clients(title: &'static str, switches: &'static [&'static str]) -> Protection {
    Protection { title, switches, block: Some("client-transport-security") }
}

const fn for_peers(title: &'static str, switches: &'static [&'static str]) -> Protection {
    Protection { title, switches, block: Some("peer-transport-security") }
}

pub(super) const ENCRYPTION: Protection = general("encryption", &["encryption-key-file", "encryption-kms"]);
const BACKUPS: Protection = general("backups", &["backup-dir", "backup-url"]);
const AUDIT: Protection = general("the audit log", &["audit-log"]);

static PROTECTIONS: [Protection; 17] = [
    ENCRYPTION,
    BACKUPS,
    AUDIT,
    general("self-healing", &["self-heal"]),
    general("resyncing", &["resync-from-peers"]),
    general("the spare role", &["spare"]),
    general("the check of host names", &["host-whitelist"]),
    general("the minimum TLS version", &["tls-min-version"]),
    general("the list of cipher suites", &["cipher-suites"]),
    for_clients("TLS for clients", &["cert-file", "auto-tls"]),
    for_clients("the check of client certificates", &["trusted-ca-file", "client-cert-auth"]),
    for_clients("the clients' revocation list", &["client-crl-file"]),
    for_clients("the check of the clients' names", &["client-cert-allowed-hostname", "client-cert-allowed-cn"]),
    for_peers("TLS for peers", &["peer-cert-file", "peer-auto-tls"]),
    for_peers("the check of peer certificates", &["peer-trusted-ca-file", "peer-client-cert-auth"]),
    for_peers("the peers' revocation list", &["peer-crl-file"]),
    for_peers("the check of the peers' names", &["peer-cert-allowed-hostname", "peer-cert-allowed-cn"]),
];

/// Other names for a switch, in the form of [`letters`].
const SYNONYMS: [(&str, &str); 6] = [
    ("encryption", "encryption-key-file"),
    ("encryptionkey", "encryption-key-file"),
    ("kmsendpoint", "encryption-kms"),
    ("kmssocket", "encryption-kms"),
    ("autoheal", "self-heal"),
    ("autopilot", "self-heal"),
];

/// Other names for a TLS switch, which may follow `client` or `peer`, with the flag of each side.
const TLS_SYNONYMS: [(&[&str], &str, &str); 5] = [
    (&["trustedcafile", "trustedca", "trustedcacert", "cafile"], "trusted-ca-file", "peer-trusted-ca-file"),
    (&["certauth", "clientauth", "clientcertauth", "certauthentication"], "client-cert-auth", "peer-client-cert-auth"),
    (&["crlfile", "crl"], "client-crl-file", "peer-crl-file"),
    (&["allowedcn", "certallowedcn"], "client-cert-allowed-cn", "peer-cert-allowed-cn"),
    (&["allowedhostname", "certallowedhostname"], "client-cert-allowed-hostname", "peer-cert-allowed-hostname"),
];

/// Names that are too general for a prefix that other programs use too.
const STEMS: [(&str, &str); 3] = [("backup", "backup-dir"), ("audit", "audit-log"), ("resync", "resync-from-peers")];

/// Words and endings after which a name still locates or enables its feature, as in `AUDIT_LOG_PATH`.
/// Any other word, as in `AUDIT_LOG_MAXSIZE`, would not have turned the feature on.
const SWITCH_WORDS: &str = "addr address bucket dest destination dir directory ectory enable enabled endpoint file \
                            folder from gcs ing location log logging member mode name node on output path peers plugin \
                            s s3 socket storage store target to uri url";

/// A name that ends in one of [`SWITCH_WORDS`], but only tunes kube-apiserver's audit log.
const AUDIT_LOG_MODE: &str = "auditlogmode";

/// A name may differ from a known one by one edit for this many letters.
const LETTERS_PER_TYPO: usize = 4;

/// Every flag's name and synonyms, in the form of [`letters`], with that flag.
static SPELLINGS: LazyLock<Vec<(String, &'static str)>> = LazyLock::new(|| {
    let mut spellings: Vec<_> =
        flags::all().chain(flags::FILE_ONLY).map(|flag| (letters(flag.name), flag.name)).collect();
    spellings.extend(SYNONYMS.map(|(synonym, switch)| (synonym.to_owned(), switch)));
    for (synonyms, client, peer) in TLS_SYNONYMS {
        for (side, switch) in [("", client), ("client", client), ("peer", peer)] {
            spellings.extend(synonyms.iter().map(|synonym| (format!("{side}{synonym}"), switch)));
        }
    }
    spellings
});

/// Returns false for a value that would leave a protection off under the right name too.
pub(in crate::config) fn is_enabling(value: &str) -> bool {
    !["", "0", "false", "no", "off"].contains(&value.trim().to_ascii_lowercase().as_str())
}

/// A flag that turns a protection on.
#[derive(Clone, Copy)]
pub(in crate::config) struct Switch {
    pub flag: &'static Flag,
    protection: &'static Protection,
}

impl Switch {
    /// Returns the switch with exactly this name.
    pub(crate) fn named(name: &str) -> Option<Self> {
        let flag = flags::find(name).or_else(|| flags::FILE_ONLY.iter().find(|flag| flag.name == name))?;
        let protection = PROTECTIONS.iter().find(|protection| protection.switches.contains(&flag.name))?;
        Some(Self { flag, protection })
    }

    /// Returns the switch that `name` probably means. If `is_shared`, other programs use such names
    /// too, as in `ETCD_BACKUP_SCHEDULE`, so only a close match counts.
    pub(crate) fn intended_by(name: &str, is_shared: bool) -> Option<Self> {
        let name = letters(name).replace("transportsecurity", "");
        let prefixes = ["etcd", "kelson", "cfg", "experimental", "enable"];
        let name = prefixes.iter().fold(name.as_str(), |name, prefix| name.strip_prefix(prefix).unwrap_or(name));
        // Two of etcd's own names begin with this word.
        let name = name.strip_prefix("tls").filter(|rest| !rest.ends_with("version")).unwrap_or(name);
        let (edits, nearest, flag) = SPELLINGS
            .iter()
            .map(|(known, flag)| (osa_distance(name, known), known, flag))
            .min_by_key(|found| found.0)?;
        if edits == 0 || name == AUDIT_LOG_MODE {
            return Self::named(flag).filter(|_| edits == 0);
        }
        let stems = STEMS.into_iter().filter(|_| !is_shared);
        let starts = SPELLINGS.iter().map(|(known, flag)| (known.as_str(), *flag)).chain(stems);
        let variant = starts.filter(|(start, _)| is_variant(name, start)).find_map(|(_, flag)| Self::named(flag));
        let is_typo = edits + usize::from(is_shared) <= nearest.len() / LETTERS_PER_TYPO;
        // Plaintext on a disk cannot be taken back, so every guess at encryption counts.
        let is_encryption = !is_shared && (name.contains("encrypt") || name.starts_with("kms"));
        variant
            .or_else(|| is_typo.then(|| Self::named(flag)).flatten())
            .or_else(|| is_encryption.then(|| Self::named(ENCRYPTION.switches[0])).flatten())
    }

    /// Returns true if `value` turns the protection on.
    pub(crate) fn is_turned_on_by(self, value: &str) -> bool {
        let is_false = self.flag.is_bool() && parse_bool(value) == Ok(false);
        is_enabling(value) && !is_false && value != self.flag.default
    }

    /// Names the place of this switch in a configuration file.
    pub(crate) fn key(self) -> String {
        match self.protection.block {
            Some(block) => format!("it under {block}"),
            None => self.flag.name.to_owned(),
        }
    }

    /// Rejects the configuration for `mistake`, unless a valid setting turns the protection on.
    pub(crate) fn require(self, builder: &mut ConfigBuilder, mistake: &str, fix: &str) {
        self.protection.require(builder, mistake, fix);
    }

    /// Checks the empty value that `subject` gives this switch, as an unset template variable does.
    /// etcd's sample configuration and its installers leave etcd's own settings empty.
    pub(crate) fn check_empty(self, builder: &mut ConfigBuilder, subject: &str) {
        if self.flag.is_extension && !self.flag.is_bool() {
            self.require(builder, &format!("{subject} is empty"), "give it a value, or remove it");
        }
    }

    /// Checks a `value` that `subject` gives this switch beside a configuration file.
    pub(crate) fn check_beside_file(self, builder: &mut ConfigBuilder, subject: &str, value: &str) {
        if !self.is_turned_on_by(value) {
            return;
        }
        let mistake = format!("{subject} is ignored with a configuration file");
        let in_file = builder.settings().get(self.flag.name).filter(|_| !self.flag.is_bool());
        if in_file.is_some_and(|in_file| in_file != value) {
            builder.reject(format!("{mistake}, and the file has another value: set it only in the file"));
        } else {
            self.require(builder, &mistake, &format!("set {} in the file", self.key()));
        }
    }
}

/// Returns true if `name` is `start`, followed only by [`SWITCH_WORDS`].
fn is_variant(name: &str, start: &str) -> bool {
    let Some(mut rest) = name.strip_prefix(start) else { return false };
    while let Some(word) = SWITCH_WORDS.split(' ').filter(|word| rest.starts_with(word)).max_by_key(|word| word.len()) {
        rest = &rest[word.len()..];
    }
    rest.is_empty()
}

impl Protection {
    fn require(&self, builder: &mut ConfigBuilder, mistake: &str, fix: &str) {
        let is_on = |name: &&str| {
            let setting = Switch::named(name).zip(builder.settings().get(name));
            setting.is_some_and(|(switch, value)| switch.is_turned_on_by(value))
        };
        if !self.switches.iter().any(is_on) {
            builder.reject(format!("{mistake}, so {} would be off: {fix}", self.title));
        }
    }
}

/// Checks one flag of the command line, which a later one or a configuration file may have replaced.
pub(in crate::config) fn check_flag(builder: &mut ConfigBuilder, name: &str, value: &str, has_file: bool) {
    let Some(switch) = Switch::named(name) else { return };
    let subject = format!("--{name}");
    let Config { client_tls, peer_tls, .. } = &builder.config;
    let lacks_ca = match switch.flag.name {
        "trusted-ca-file" => client_tls.cert_file.is_some(),
        "peer-trusted-ca-file" => peer_tls.cert_file.is_some(),
        _ => false,
    };
    if value.is_empty() && lacks_ca {
        switch.require(builder, &format!("{subject} is empty"), "give it a value, or remove it");
    } else if value.is_empty() {
        switch.check_empty(builder, &subject);
    } else if has_file {
        switch.check_beside_file(builder, &subject, value);
    } else if switch.is_turned_on_by(value) {
        switch.require(builder, &format!("{subject} is repeated with another value"), "give it once");
    }
}

/// Rejects settings that tune a protection that is off. Defaults pass, because templates set them
/// regardless.
pub(in crate::config) fn check_dependents(builder: &mut ConfigBuilder) {
    let config = &builder.config;
    let tuned = [
        (ENCRYPTION, "encryption-", config.compresses_encrypted),
        (BACKUPS, "backup-", config.backup != Backup::default()),
        (AUDIT, "audit-log-", config.audit_log != AuditLog::default()),
    ];
    for (protection, prefix, _) in tuned.into_iter().filter(|(.., is_tuned)| *is_tuned) {
        let is_dependent = |name: &&str| name.starts_with(prefix) && !protection.switches.contains(name);
        let dependents: Vec<_> = builder.settings().keys().copied().filter(is_dependent).collect();
        if !dependents.is_empty() {
            let mistake = format!("--{} is not set", protection.switches.join(" or --"));
            protection.require(builder, &mistake, &format!("set it, or remove --{}", dependents.join(" and --")));
        }
    }
}
