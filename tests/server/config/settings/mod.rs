//! A setting is honoured or rejected: misspelt names, stray characters, and `check-config`'s output.

mod certificates;
mod values;
mod verdicts;

use std::fs;
use std::process::{Command, Output};

use serde_json::Value;
use tempfile::TempDir;

use crate::helpers::KELSON;

const KEY: &str = "AQEBAQEBAQEBAQEBAQEBAQEBAQEBAQEBAQEBAQEBAQE=";
const FIXTURES: &str = concat!(env!("CARGO_MANIFEST_DIR"), "/tests/fixtures");

/// A working directory with the key file `keys`.
struct Shell(TempDir);

impl Shell {
    fn new() -> Self {
        let shell = Self(tempfile::tempdir().unwrap());
        shell.write("keys", KEY);
        shell
    }

    fn write(&self, name: &str, content: impl AsRef<[u8]>) {
        fs::write(self.0.path().join(name), content).unwrap();
    }

    /// Runs `NAME=VALUE… ARGUMENT…`.
    fn output(&self, line: &str) -> Output {
        let words = || line.split(' ');
        let env: Vec<_> = words().map_while(|word| word.split_once('=')).collect();
        let mut command = Command::new(KELSON);
        command.args(words().skip(env.len())).env_clear().envs(env).current_dir(&self.0).output().unwrap()
    }

    /// Like [`Self::output`]. Returns stdout on success, and otherwise all output.
    fn run(&self, line: &str) -> Result<String, String> {
        let output = self.output(line);
        let [stdout, stderr] = [output.stdout, output.stderr].map(|bytes| String::from_utf8(bytes).unwrap());
        if output.status.success() { Ok(stdout) } else { Err(stdout + &stderr) }
    }

    fn assert_rejects(&self, line: &str, part: &str) {
        let error = self.run(line).expect_err(line);
        assert!(error.contains(part), "{line:?}: {error}");
    }
}

#[test]
fn mistaken_variables_are_rejected_with_the_cause() {
    let shell = Shell::new();
    for (variable, part) in [
        ("ETCD_ENCRYPTION_KEY_FILE=keys", "use KELSON_ENCRYPTION_KEY_FILE"),
        ("KELSON_ENCYRPTION_KEYFILE=keys", "use KELSON_ENCRYPTION_KEY_FILE"),
        ("KELSON_ENCRYPTION_KEY=keys", "use KELSON_ENCRYPTION_KEY_FILE"),
        ("KESLON_ENCRYPTION_KMS=unix:///k", "use KELSON_ENCRYPTION_KMS"),
        ("kelson_backup_url=s3://b", "use KELSON_BACKUP_URL"),
        ("ETCD_ENCRYPTION_KEY_PATH=keys", "use KELSON_ENCRYPTION_KEY_FILE"),
        ("KELSON_AUTO_HEAL=true", "use KELSON_SELF_HEAL"),
        ("KELSON_BACKUP_DIR=s3://b", "pass a URL with --backup-url"),
        ("KELSON_BACKUP_DIR=--self-heal", "takes --self-heal for it"),
        ("KELSON_BACKUP_PATH=b", "backups would be off"),
        ("ETCD_BACKUP_DIR=b", "use KELSON_BACKUP_DIR"),
        ("ETCD_EXPERIMENTAL_ENCRYPTION_KEY_FILE=keys", "use KELSON_ENCRYPTION_KEY_FILE"),
        ("KELSON_BACKUP_INTERVAL=1h", "--backup-dir or --backup-url is not set"),
        ("KELSON_AUDIT_LOG_FILTER=writes", "--audit-log is not set"),
        ("KELSON_ENCRYPTION_COMPRESS=true", "encryption would be off"),
        ("ETCD_AUDIT_LOG_PATH=a", "use KELSON_AUDIT_LOG"),
        ("ETCD_SELF_HEAL=true", "use KELSON_SELF_HEAL"),
        ("KELSON_CLIENT_CERT_AUTH=true", "use ETCD_CLIENT_CERT_AUTH"),
        ("KELSON_CONFIG_FILE=f", "use ETCD_CONFIG_FILE"),
        ("\u{feff}KELSON_ENCRYPTION_KEY_FILE=keys", "byte order mark"),
        ("\u{feff}ETCD_DATA_DIR=d", "byte order mark"),
        ("ETCD_DATA_DIR=d\r", "carriage return"),
        ("ETCD_NAME=a\r", "carriage return"),
        ("ETCD_CONFIG_FILE=f\r", "carriage return"),
        ("ETCD_AUTO_COMPACTION_MODE=periodic\r", "carriage return"),
        ("KELSON_SELF_HEAL=true\r", "carriage return"),
        ("KELSON_BACKUP_DIR='b'", "leftover quote (')"),
        ("ETCD_LISTEN_PEER_URLS=\"http://127.0.0.1:1\"", "leftover quote (\")"),
        ("ETCD_INITIAL_CLUSTER=\"default=http://localhost:2380\"", "leftover quote (\")"),
    ] {
        shell.assert_rejects(&format!("{variable} check-config"), part);
    }
}

#[test]
fn harmless_variables_and_existing_directories_are_accepted() {
    let shell = Shell::new();
    let links =
        "KELSON_PORT=tcp://x KELSON_BACKUP_SERVICE_HOST=x KELSON_AUDIT_PORT_80_TCP=x ETCD_BACKUP_SERVICE_PORT_A=1";
    assert_eq!(shell.run(&format!("{links} check-config")).unwrap(), "The configuration is valid.\n");
    fs::create_dir(shell.0.path().join("d\r")).unwrap();
    for (variables, warning) in [
        ("ETCD_VERSION=3 ETCD_BACKUP_SCHEDULE=daily ETCD_BACKUP_ID=1 ETCD_SHARE=1 BACKUP_DIR=b", "unrecognized"),
        ("ETCD_SELF_HEAL=false KELSON_BACKUP_RETENTION=7d", "did you mean KELSON_SELF_HEAL?"),
        ("ETCD_BACKUP_DIR=a ETCD_KELSON_BACKUP_DIR=b", "unrecognized"),
        ("ETCD_DATA_DIR=d\r", "carriage return"),
    ] {
        let output = shell.run(&format!("{variables} check-config")).unwrap();
        assert!(output.contains(warning), "{output}");
    }
}

#[test]
fn a_configuration_file_never_drops_a_protection() {
    let shell = Shell::new();
    for content in [
        "encryption_key_file: keys",
        "encryption: {key-file: keys}",
        "kelson: {backup-dir: b}",
        "socket-options: {audit-log: a}",
        "self-healing: true",
        "experimental-self-heal: maybe",
    ] {
        shell.write("f", content);
        shell.assert_rejects("check-config --config-file=f", "would be off");
    }
    for (content, character) in
        [("self-heal:\u{a0}true\nname: a", "U+00A0"), ("name: a\n\u{feff}self-heal: true", "U+FEFF")]
    {
        shell.write("f", content);
        shell.assert_rejects("check-config --config-file=f", character);
    }
    shell.write("f", "self-heal: false\nunknown: 1");
    shell.assert_rejects(
        "KELSON_ENCRYPTION_KEY_FILE=keys check-config --config-file=f",
        "set encryption-key-file in the",
    );
    shell.assert_rejects("ETCD_CONFIG_FILE=f check-config --backup-dir=b", "set backup-dir in the file");
    shell.assert_rejects("KELSON_SELF_HEAL=true check-config --config-file=f", "set self-heal in the file");
    shell.run("KELSON_SELF_HEAL=false ETCD_NAME=a check-config --config-file=f").unwrap();
}

#[test]
fn key_and_pem_files_are_read_as_any_editor_saves_them() {
    let shell = Shell::new();
    let pem = |name: &str| fs::read_to_string(format!("{FIXTURES}/tls/{name}")).unwrap();
    let files = [("keys", format!("# new\n{KEY}\nnone\n")), ("crt", pem("p521.crt")), ("key", pem("p521.key"))];
    let encodings: [fn(&str) -> Vec<u8>; 4] = [
        |text| text.into(),
        |text| text.replace('\n', "\r").into(),
        |text| format!("\u{feff}{}", text.replace('\n', "\r\n")).into(),
        |text| format!("\u{feff}{text}").encode_utf16().flat_map(u16::to_le_bytes).collect(),
    ];
    let outputs = encodings.map(|encode| {
        files.iter().for_each(|(name, text)| shell.write(name, encode(text)));
        let tls = "--peer-cert-file=crt --peer-key-file=key --peer-trusted-ca-file=crt";
        let flags = "--encryption-key-file=keys --listen-peer-urls=https://127.0.0.1:1";
        shell.run(&format!("check-config --print {flags} {tls}")).unwrap()
    });
    assert!(outputs.iter().all(|output| *output == outputs[0] && output.contains("is on, with key ")), "{outputs:?}");
}

#[test]
fn offline_commands_use_the_servers_key_variables() {
    let shell = Shell::new();
    shell.write("s.db", fs::read(format!("{FIXTURES}/etcd-3.7.3.snapshot")).unwrap());
    let restore = "snapshot restore s.db --data-dir=d";
    shell.assert_rejects(&format!("ETCD_ENCRYPTION_KEY_FILE=keys {restore}"), "use KELSON_ENCRYPTION_KEY_FILE");
    shell.assert_rejects(&format!("KELSON_ENCRYPTION_KEY_FILE= {restore}"), "is empty");
    shell.assert_rejects(&format!("{restore} --encryption-key-file="), "is empty");
    shell.assert_rejects(&format!("{restore}\r"), "carriage return");
    shell.assert_rejects("ETCDCTL_CACERT=ca\r snapshot save out.db --endpoints=unixs://socket", "carriage return");
    shell.assert_rejects("snapshot status s.db\r", "carriage return");
    shell.run(&format!("KELSON_ENCRYPTION_KEY_FILE=keys {restore}")).unwrap();
    shell.assert_rejects("verify d", "is encrypted with key");
    shell.run("KELSON_ENCRYPTION_KEY_FILE=keys verify d").unwrap();
    shell.run("KELSON_ENCRYPTION_KEY_FILE=missing verify d --encryption-key-file=keys").unwrap();
}

#[test]
fn check_config_prints_derived_values_and_no_secrets() {
    let shell = Shell::new();
    let line = "AWS_ENDPOINT_URL=https://127.0.0.1:1 AWS_ACCESS_KEY_ID=dummy AWS_SECRET_ACCESS_KEY=sesame \
                ETCD_NAME=a check-config --snapshot-count=0 --discovery-password=sesame --discovery-user=u:sesame \
                --initial-cluster-token=sesame --backup-url=s3://u:sesame@b --encryption-key-file=keys";
    let [text, json] = ["--print", "-w json"].map(|flag| shell.run(&format!("{line} {flag}")).unwrap());
    assert!([&text, &json].iter().all(|output| !output.contains("sesame") && !output.contains(KEY)), "{text}");
    let json: Value = json.parse().unwrap();
    for (name, value) in [("data-dir", "a.etcd"), ("snapshot-count", "10000"), ("self-heal", "false")] {
        assert!(json["settings"][name] == value && text.contains(&format!("--{name}={value}\n")), "{name}: {text}");
    }
    shell.assert_rejects("check-config -w json --heartbeat-interval=0", "\"valid\":false");
    shell.assert_rejects("check-config -w yaml", "expected simple or json");
}
