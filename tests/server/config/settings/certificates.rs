//! A setting that asks for certificates takes effect, however it was misspelt, misplaced or overridden.

use std::fs;

use super::{FIXTURES, Shell};

const CLIENT: &str =
    "listen-client-urls: https://127.0.0.1:1\nclient-transport-security:\n  cert-file: crt\n  key-file: key\n";
const PEER: &str =
    "listen-peer-urls: https://127.0.0.1:2\npeer-transport-security:\n  cert-file: crt\n  key-file: key\n";
const CA: &str = "  trusted-ca-file: crt\n";
const FLAGS: &str = "--listen-client-urls=https://127.0.0.1:1 --advertise-client-urls=https://127.0.0.1:1 \
                     --cert-file=crt --key-file=key";

fn shell() -> Shell {
    let shell = Shell::new();
    for name in ["crt", "key"] {
        shell.write(name, fs::read(format!("{FIXTURES}/tls/p521.{name}")).unwrap());
    }
    shell
}

#[test]
fn lost_key_in_a_file_is_rejected() {
    let shell = shell();
    for (content, part) in [
        (format!("{CLIENT}trusted-ca-file: crt"), "client certificates would be off"),
        (format!("{CLIENT}client_cert_auth: true"), "client certificates would be off"),
        (format!("{CLIENT}{CA}{PEER}trusted-ca-file: crt"), "peer certificates would be off"),
        (format!("{PEER}peer-trusted-ca-file: crt"), "peer certificates would be off"),
        (format!("{CLIENT}{CA}  trusted-ca-file:"), "client certificates would be off"),
        (format!("{CLIENT}{CA}{CLIENT}"), "client certificates would be off"),
        (format!("{CLIENT}{CA}{PEER}{CA}{PEER}"), "peer certificates would be off"),
        (format!("{CLIENT}{CA}client-crl-file: crl"), "revocation list would be off"),
        (format!("{PEER}{CA}allowed-cn: [a]"), "names would be off"),
        (format!("{CLIENT}tls:\n  client:\n    ca_file: crt"), "client certificates would be off"),
        ("client-transport-securty:\n  cert-file: crt\n  key-file: key".into(), "TLS for clients would be off"),
        (format!("{CLIENT}  trusted_ca_file: crt"), "unrecognized key"),
        (format!("{CLIENT}  verify: true"), "unrecognized key"),
        (format!("{PEER}  peer-trusted-ca-file: crt"), "unrecognized key"),
        (format!("{CLIENT}ClientTLSInfo: {{TrustedCAFile: crt}}"), "unrecognized key"),
        (format!("{CLIENT}---\nclient-transport-security:\n{CA}"), "second document"),
        (format!("{CLIENT}{CA}").replace("https", "http"), "no URL in --listen-client-urls uses TLS"),
    ] {
        shell.write("f", content);
        shell.assert_rejects("check-config --config-file=f", part);
    }
}

#[test]
fn lost_flag_or_variable_is_rejected() {
    let shell = shell();
    shell.write("f", format!("{CLIENT}  client-cert-auth: false\n{PEER}{CA}"));
    for line in [
        "check-config --config-file=f --client-cert-auth",
        "check-config --trusted-ca-file crt --config-file=f",
        "ETCD_TRUSTED_CA_FILE=crt check-config --config-file=f",
        "ETCD_PEER_CERT_ALLOWED_CN=a check-config --config-file=f",
        "ETCD_HOST_WHITELIST=a check-config --config-file=f",
        &format!("check-config {FLAGS} --trusted-ca-file=crt --trusted-ca-file="),
        &format!("check-config {FLAGS} --trusted-ca-file="),
        &format!("ETCD_TLS_TRUSTED_CA_CERT_FILE=crt check-config {FLAGS}"),
        &format!("ETCD_TRUSTED_CA=crt check-config {FLAGS}"),
        &format!("ETCD_CA_FILE=crt check-config {FLAGS}"),
        &format!("ETCD_TRUSED_CA_FILE=crt check-config {FLAGS}"),
        &format!("ETCD_CFG_CLIENT_TRUSTED_CA_FILE=crt check-config {FLAGS}"),
        &format!("ETCD_CLIENT_CERT_AUTH_ENABLED=true check-config {FLAGS}"),
    ] {
        shell.assert_rejects(line, "would be off");
    }
    shell.assert_rejects("check-config --config-file=f --peer-trusted-ca-file=other", "the file has another value");
    shell.assert_rejects(&format!("check-config {FLAGS} --initial-cluster-token --client-cert-auth"), "has no value");
}

#[test]
fn file_that_would_not_be_read_is_rejected() {
    let shell = shell();
    shell.write("a.yml", format!("{CLIENT}{CA}"));
    shell.write("b.yml", "name: b");
    shell.assert_rejects("check-config --config-file=a.yml --config-file=b.yml", "only one file is read");
    shell.assert_rejects("ETCD_CONFIG_FILE=a.yml check-config --config-file=b.yml", "only one file is read");
    for name in ["ETCD_CONFIG", "ETCD_CONFIGFILE", "ETCD_CONF_FILE", "KELSON_CONFIG"] {
        shell.assert_rejects(&format!("{name}=a.yml check-config"), "use ETCD_CONFIG_FILE");
    }
    shell.run("ETCD_CONFIG_FILE=./a.yml ETCD_CONF_FILE=a.yml check-config --config-file=a.yml").unwrap();
    shell.run("ETCD_CONF_FILE=absent.yml check-config").unwrap();
}

#[test]
fn setting_inside_another_value_is_rejected() {
    let shell = shell();
    for setting in ["--trusted-ca-file=crt", "--client-cert-auth", "ETCD_TRUSTED_CA_FILE=crt"] {
        shell.write("f", format!("{CLIENT}name: a {setting}"));
        shell.assert_rejects("check-config --config-file=f", "pass each setting on its own");
    }
}

#[test]
fn settings_of_installers_are_accepted() {
    let shell = shell();
    let sample = "  trusted-ca-file:\n  ca-file:\n  client-cert-auth: false\n  auto-tls: false\n  allowed-cn: []\n";
    for content in [
        format!("{CLIENT}{sample}{PEER}{sample}"),
        format!("{CLIENT}{CA}trusted_ca_file: crt"),
        format!("x-tls: &tls\n{CA}{CLIENT}{PEER}  <<: *tls\n---\n"),
        format!("{CLIENT}{CA}").replace(":1\n", ":1,http://127.0.0.1:3\n"),
    ] {
        shell.write("f", &content);
        shell.run("check-config --config-file=f").expect(&content);
    }
    shell
        .run("ETCD_TRUSTED_CA_FILE=crt ETCD_CLIENT_CERT_AUTH=1 ETCD_PEER_AUTO_TLS=false check-config --config-file=f")
        .unwrap();
    let for_clients = "ETCDCTL_CA_FILE=crt ETCDCTL_CERT_FILE=crt ETCD_CACERT=crt ETCD_CA_CERT_FILE=crt ETCD_CERT=crt";
    shell.run(&format!("{for_clients} ETCD_TRUSTED_CA_FILE= check-config --peer-trusted-ca-file=")).unwrap();
}
