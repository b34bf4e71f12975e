//! Tests of the comparison between the peer CA and the client CA.

use kelson_base::config::TlsConfig;
use test_support::authority::Authority;

use crate::tls::peer_trust_excludes_clients;

#[test]
fn only_provably_unrelated_authorities_exclude_clients() {
    let dir = tempfile::tempdir().unwrap();
    let trusting = |name: &str, pem: &str| {
        std::fs::write(dir.path().join(name), pem).unwrap();
        TlsConfig { trusted_ca_file: Some(dir.path().join(name)), ..TlsConfig::default() }
    };
    let (root, namesake) = (Authority::new("ca"), Authority::new("ca"));
    let issued = |name: &str| std::fs::read_to_string(root.issue(name, &[]).write(dir.path(), name).0).unwrap();
    for (case, one, other, excludes) in [
        ("two roots", root.pem(), namesake.pem(), true),
        ("siblings", issued("a"), issued("b"), true),
        ("a copy", root.pem(), root.pem(), false),
        ("a bundle", root.pem(), namesake.pem() + &root.pem(), false),
        ("a descendant", root.pem(), issued("a"), false),
        ("an unreadable file", root.pem(), String::new(), false),
    ] {
        let (one, other) = (trusting("one", &one), trusting("other", &other));
        assert_eq!(peer_trust_excludes_clients(&one, &other), excludes, "{case}");
        assert_eq!(peer_trust_excludes_clients(&other, &one), excludes, "{case}");
    }
}
