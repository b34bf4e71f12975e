//! The forms of certificate, key, CA and CRL files that are accepted, and the errors for others.

use super::*;

async fn assert_connects(files: &Files, case: &str) {
    let transports = open(&files.config()).unwrap_or_else(|error| panic!("{case}: {error}"));
    let (connected, accepted) = handshake_pair(&transports.dialer, &transports.peer.unwrap()).await;
    let outcome = (connected.map(drop), accepted.map(drop));
    assert!(matches!(outcome, (Ok(()), Ok(()))), "{case}: {outcome:?}");
}

fn edit(files: &Files, name: &str, change: impl Fn(&str) -> String) -> String {
    let text = change(&std::fs::read_to_string(files.directory.path().join(name)).unwrap());
    files.write(name, &text);
    text
}

#[tokio::test]
async fn pem_framing_follows_go() {
    let changes: [fn(&str) -> String; 7] = [
        |pem| pem.replace('\n', " \t\r\n"),
        |pem| pem.replacen('\n', "\nComment: rotated\n\n", 1),
        |pem| format!("Bag Attributes\n    friendlyName: é\n{}", pem.trim_end()),
        |pem| format!("{}{pem}", pem.replacen('\n', "\n!", 1)),
        |pem| format!("{}\n{pem}", &pem[..80]),
        |pem| format!("{pem}{}", &pem[..80]),
        |pem| format!("-----BEGIN of a note\n{pem}"),
    ];
    for change in changes {
        for name in ["peer.crt", "peer.key", "ca.crt"] {
            let files = Files::new();
            assert_connects(&files, &edit(&files, name, change)).await;
        }
    }
}

#[tokio::test]
async fn the_label_of_a_key_or_ca_does_not_select_its_format() {
    for (name, label, replacement) in [
        ("peer.key", "PRIVATE", "RSA PRIVATE"),
        ("peer.key", "PRIVATE", "ECDSA PRIVATE"),
        ("ca.crt", "CERTIFICATE", "X509 CERTIFICATE"),
        ("ca.crt", "CERTIFICATE", "TRUSTED CERTIFICATE"),
    ] {
        let files = Files::new();
        assert_connects(&files, &edit(&files, name, |pem| pem.replace(label, replacement))).await;
    }
}

#[tokio::test]
async fn files_that_only_released_versions_accept_still_work() {
    let files = Files::new();
    edit(&files, "ca.crt", |pem| fixture("p521.key") + pem);
    for name in ["peer.crt", "peer.key"] {
        edit(&files, name, |pem| format!("{} # end\n", pem.trim_end()));
    }
    assert_connects(&files, "a key in the CA file, and text after END").await;
}

#[tokio::test]
async fn an_rsa_key_above_4096_bits_works() {
    let mut files = Files::new();
    files.tls.trusted_ca_file = Some(files.write("peer.crt", fixture("rsa-6144.crt")));
    files.write("peer.key", fixture("rsa-6144.key"));
    assert_connects(&files, "6144 bits").await;
}

#[test]
fn errors_name_the_file_its_contents_and_the_expected_form() {
    let block = |label: &str, body: &str| format!("-----BEGIN {label}-----\n{body}\n-----END {label}-----\n");
    for (name, text, reason) in [
        ("peer.key", fixture("rsa-1024.key"), "has an RSA key of 1024 bits, which is too short; expected RSA of 2048"),
        ("peer.key", fixture("rsa-3-primes.key"), "has a multi-prime RSA key; expected a key with two primes"),
        ("peer.key", fixture("p521.crt"), "has no private key (the first PEM block is \"CERTIFICATE\"); expected"),
        ("peer.key", block("RSA PRIVATE KEY", "Proc-Type: 4,ENCRYPTED\n\nAAAA"), "is encrypted; expected"),
        ("peer.key", block("PRIVATE KEY", "AAAA"), "has a malformed or unsupported private key; expected"),
        ("peer.crt", fixture("p521.crt")[..99].into(), "has no certificate (a PEM block is truncated"),
        ("ca.crt", format!("'{}'", fixture("p521.crt")), "has no certificate (the file starts with a quote"),
        ("ca.crt", fixture("p521.crt") + &block("CERTIFICATE", "AAAA"), "has an invalid certificate in PEM block 2"),
    ] {
        let files = Files::new();
        files.write(name, text);
        let error = open(&files.config()).map(drop).unwrap_err().to_string();
        assert!(error.starts_with("--peer-") && error.contains(&format!("{name} {reason}")), "{error}");
    }
}

/// The fixture describes each certificate and names the tool that made it.
fn unusual_certificates() -> Vec<x509::Certificate> {
    let chain = key_file::chain(fixture("unusual.crt").as_bytes()).unwrap();
    chain.iter().map(|der| x509::Certificate::parse(der).unwrap()).collect()
}

#[test]
fn unusual_certificates_of_common_tools_are_parsed() {
    let certificates = unusual_certificates();
    let names: Vec<_> = certificates.iter().map(|certificate| certificate.common_name.as_str()).collect();
    assert_eq!(names, ["go", "keytool", "é", "serial", "identifiers"]);
    for certificate in &certificates {
        assert_eq!(certificate.verify_signature(&certificate.key), Ok(()), "{}", certificate.common_name);
    }
}

#[test]
fn a_crl_of_version_1_revokes_serial_zero() {
    let list = RevocationList::parse(fixture("v1.crl").as_bytes()).unwrap();
    let revoked: Vec<_> = unusual_certificates().iter().map(|certificate| list.contains(certificate)).collect();
    assert_eq!(revoked, [false, false, true, false, false]);
}

#[test]
fn a_truncated_crl_or_a_certificate_is_not_read_as_an_empty_crl() {
    let authority = Authority::new("ours");
    let (pem, der) = authority.revoke(&[&authority.issue("a", &[])]);
    assert!((0..der.len()).all(|length| RevocationList::parse(&der[..length]).is_err()));
    assert!(RevocationList::parse(format!("{pem}{}", &pem[..80]).as_bytes()).is_err());
    for name in ["v1.crt", "p521.crt"] {
        assert!(RevocationList::parse(&key_file::chain(fixture(name).as_bytes()).unwrap()[0]).is_err(), "{name}");
    }
}
