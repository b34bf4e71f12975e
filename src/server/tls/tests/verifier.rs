//! Properties of the verifier that the comparison with etcd (`tests/server/security/certificates`) omits.

use rustls::sign::CertifiedKey;

use super::*;
use crate::tls::files::{KeyPairSource, Sources};
use crate::tls::x509::{Certificate, Usage};

fn der(pem: &str) -> Vec<u8> {
    key_file::chain(pem.as_bytes()).unwrap()[0].to_vec()
}

#[tokio::test]
async fn the_key_exchange_is_post_quantum() {
    let files = Files::new();
    let transports = files.open();
    let (_, accepted) = handshake_pair(&transports.dialer, &transports.peer.unwrap()).await;
    let group = accepted.unwrap().get_ref().1.negotiated_key_exchange_group().unwrap();
    assert_eq!(group.name(), rustls::NamedGroup::X25519MLKEM768);
}

#[tokio::test]
async fn a_valid_chain_without_its_private_key_is_rejected_in_both_directions() {
    let files = Files::new();
    let [leaf, other] = ["leaf", "other"].map(|name| files.authority.issue(name, &["127.0.0.1"]));
    for version in [TlsVersion::Tls12, TlsVersion::Tls13] {
        let config = Config { tls_max_version: Some(version), ..files.config() };
        let (key, _) = key_file::private_key(other.key.as_bytes(), &provider(&config)).unwrap();
        let pair = Arc::new(CertifiedKey::new(vec![der(&leaf.cert).into()], key));
        let pair = KeyPairSource::InMemory { flag: String::new(), pair };
        let sources = Sources { pair: Some(pair), ..Sources::new(Side::Peer, &files.tls, None) };
        let honest = open(&config).unwrap();
        let (_, accepted) = handshake_pair(&Dialer::new(&config, &sources).unwrap(), &honest.peer.unwrap()).await;
        let (connected, _) =
            handshake_pair(&honest.dialer, &Acceptor::new(Side::Peer, &config, sources).unwrap().unwrap()).await;
        for error in [accepted.map(drop), connected.map(drop)].map(|outcome| outcome.unwrap_err().to_string()) {
            assert!(error.ends_with("the handshake was not signed with its key"), "{error}");
        }
    }
}

#[tokio::test]
async fn allowed_host_names_match_a_short_wildcard_and_may_be_any_text() {
    let mut files = Files::new();
    files.tls.allowed_hostnames = vec!["no host".into(), "etcd-0.etcd".into(), "[::1]".into()];
    files.tls.skip_client_san_verification = true;
    let warnings = config::tls::check(&files.config()).unwrap();
    assert_eq!(warnings, ["--peer-cert-allowed-hostname: \"no host\" is neither a host name nor an IP address"]);
    let acceptor = files.open().peer.unwrap();
    for (name, is_allowed) in [("*.etcd", true), ("::1", true), ("*.etcd-0.etcd", false), ("etcd", false)] {
        let leaf = files.authority.issue("peer", &[name]);
        assert_eq!(connect_as(&acceptor, &files.authority, Some(&leaf)).await.is_ok(), is_allowed, "{name}");
    }
}

#[test]
fn a_weak_issuer_is_rejected_with_its_key_size() {
    let [leaf, anchor] =
        ["weak-issuer.crt", "rsa-1024.crt"].map(|name| Certificate::parse(&der(&fixture(name))).unwrap());
    let error = x509::validate(&leaf, &[], &[anchor], Usage::Client, leaf.not_before).unwrap_err().to_string();
    assert!(error.contains("the issuer has an RSA key of 1024 bits, which is too short"), "{error}");
}

#[test]
fn no_truncation_or_bit_flip_leaves_a_certificate_valid() {
    let authority = Authority::new("ours");
    let anchors = [Certificate::parse(&der(&authority.pem())).unwrap()];
    let intact = der(&authority.issue("leaf", &["*.etcd", "::1"]).cert);
    let now_seconds = Clock::system().unix_millis() as i64 / 1000;
    let is_valid = |der: &[u8]| {
        Certificate::parse(der)
            .is_ok_and(|leaf| x509::validate(&leaf, &[], &anchors, Usage::Client, now_seconds).is_ok())
    };
    assert!(is_valid(&intact));
    for bit in 0..intact.len() * 8 {
        let mut changed = intact.clone();
        changed[bit / 8] ^= 1 << (bit % 8);
        assert!(!is_valid(&changed) && !is_valid(&intact[..bit / 8]), "bit {bit}");
    }
}
