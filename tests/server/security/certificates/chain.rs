//! Builds a certificate chain from its description.
//!
//! A description lists the certificates from the leaf to the root, separated by `|`. Each is a list
//! of `name=value` changes to a valid default, or `.` for none. For example, `. | . | basic=ca,0` is
//! a leaf and an intermediate under a root with `pathlen:0`. `extensions` defines further names.

use std::collections::BTreeMap;
use std::sync::Arc;

use base64::Engine as _;
use rustls::pki_types::PrivateKeyDer;
use rustls::sign::CertifiedKey;

use super::der::{element, hex, integer, oid, sequence};
use super::extensions;
use super::keys::Key;

/// The fields other than extensions, with their defaults.
const FIELDS: [(&str, &str); 17] = [
    ("key", "p256"),
    ("hash", "256"),
    // The signature algorithm has NULL parameters.
    ("null", "no"),
    ("signature", "valid"),
    ("version", "3"),
    ("serial", "01"),
    ("from", "200101000000Z"),
    ("until", "21200101000000Z"),
    ("cn", "utf8:app"),
    // `same` as the parent's, or other common names for the issuer field.
    ("issuer-cn", "same"),
    // `parent` makes the certificate self-issued.
    ("subject", "own"),
    // The certificate is in the CA file.
    ("trusted", "no"),
    // The number of copies in the handshake.
    ("sent", "1"),
    // `count,name=value;…`: changed certificates with this subject that precede it in both places.
    ("twins", "0,"),
    // For the leaf: the order of the rest of the chain, the dialed host and the TLS version.
    ("order", "normal"),
    ("host", "a.etcd"),
    ("tls", "1.3"),
];

type Fields<'a> = BTreeMap<&'a str, &'a str>;

pub struct Chain {
    pub presented: Arc<CertifiedKey>,
    pub ca_file: String,
    pub host: String,
    pub version: &'static rustls::SupportedProtocolVersion,
}

impl Chain {
    /// `id` makes the subjects unique, so that many chains can share one etcd.
    pub fn build(id: usize, description: &str) -> Self {
        let root = description.matches('|').count();
        let levels: Vec<_> =
            description.split('|').enumerate().map(|(depth, changes)| fields(depth, root, changes)).collect();
        let keys: Vec<_> = levels.iter().map(|fields| Key::new(fields["key"])).collect();
        let name_at = |depth: usize, common_names: &str| {
            let owner = (depth..root).find(|&depth| levels[depth]["subject"] == "own").unwrap_or(root);
            name(&format!("{id}-{owner}"), if common_names == "same" { levels[owner]["cn"] } else { common_names })
        };
        let (mut sent, mut ca_file) = (Vec::new(), String::new());
        for (depth, fields) in levels.iter().enumerate() {
            let parent = root.min(depth + 1);
            let mut issue = |fields: &Fields<'_>, key: &Key| {
                let der = certificate(
                    fields,
                    name_at(depth, "same"),
                    key,
                    name_at(parent, fields["issuer-cn"]),
                    &keys[parent],
                );
                if fields["trusted"] == "yes" {
                    let body = base64::engine::general_purpose::STANDARD.encode(&der);
                    ca_file += &format!("-----BEGIN CERTIFICATE-----\n{body}\n-----END CERTIFICATE-----\n");
                }
                sent.extend(std::iter::repeat_n(der.into(), fields["sent"].parse().unwrap()));
            };
            let (twins, change) = fields["twins"].split_once(',').unwrap();
            for _ in 0..twins.parse::<usize>().unwrap() {
                let mut twin = fields.clone();
                twin.extend(change.split(';').map(|change| change.split_once('=').unwrap()));
                issue(&twin, change.contains("key=").then(|| Key::new(twin["key"])).as_ref().unwrap_or(&keys[depth]));
            }
            issue(fields, &keys[depth]);
        }
        if levels[0]["order"] == "reversed" {
            sent[1..].reverse();
        }
        let key = rustls::crypto::aws_lc_rs::sign::any_supported_type(&PrivateKeyDer::Pkcs8(keys[0].pkcs8().into()));
        Self {
            presented: Arc::new(CertifiedKey::new(sent, key.unwrap())),
            ca_file,
            host: levels[0]["host"].to_owned(),
            version: if levels[0]["tls"] == "1.2" { &rustls::version::TLS12 } else { &rustls::version::TLS13 },
        }
    }
}

fn fields(depth: usize, root: usize, changes: &str) -> Fields<'_> {
    let mut fields = Fields::from(FIELDS);
    fields.extend([if depth == 0 { ("san", "dns:a.etcd") } else { ("basic", "!ca") }]);
    if depth == root {
        fields.extend([("trusted", "yes"), ("sent", if root == 0 { "1" } else { "0" })]);
    }
    fields.extend(
        changes.split_whitespace().filter(|change| *change != ".").map(|change| change.split_once('=').unwrap()),
    );
    fields
}

fn certificate(fields: &Fields<'_>, subject: Vec<u8>, key: &Key, issuer: Vec<u8>, issuer_key: &Key) -> Vec<u8> {
    let time = |text: &str| element(if text.find(['Z', '+', '-']) < Some(14) { 0x17 } else { 0x18 }, text);
    let algorithm = issuer_key.algorithm(fields["hash"], fields["null"] == "yes");
    let listed = fields.iter().filter(|(name, _)| FIELDS.iter().all(|(field, _)| field != *name));
    let extensions = sequence(listed.map(|(name, value)| extensions::encode(name, value)));
    let (version, extensions) = match fields["version"].parse::<u8>().unwrap() {
        1 => Default::default(),
        version => (element(0xa0, integer(2, &(version - 1).to_string())), element(0xa3, extensions)),
    };
    let (serial, validity) =
        (element(2, hex(fields["serial"])), sequence([time(fields["from"]), time(fields["until"])]));
    let signed = sequence([version, serial, algorithm.clone(), issuer, validity, subject, key.spki(), extensions]);
    let signature = issuer_key.sign(fields["hash"], if fields["signature"] == "valid" { &signed } else { b"other" });
    sequence([signed, algorithm, element(3, [vec![0], signature].concat())])
}

/// A distinguished name with an organizational unit and a list of `encoding:text` common names.
fn name(unit: &str, common_names: &str) -> Vec<u8> {
    let attribute = |id, value| element(0x31, sequence([oid(id), value]));
    let values = common_names.split_terminator(',').map(|name| match name.split_once(':').unwrap() {
        ("utf8", text) => element(12, text),
        ("numeric", text) => element(18, text),
        ("printable", text) => element(19, text),
        ("t61", text) => element(20, Vec::from_iter(text.chars().map(|c| c as u8))),
        ("ia5", text) => element(22, text),
        ("visible", text) => element(26, text),
        ("universal", text) => element(28, Vec::from_iter(text.chars().flat_map(|c| u32::from(c).to_be_bytes()))),
        ("bmp", text) => element(30, Vec::from_iter(text.encode_utf16().flat_map(u16::to_be_bytes))),
        ("der", digits) => hex(digits),
        _ => panic!("unknown encoding in {name}"),
    });
    sequence(
        [attribute("2.5.4.11", element(12, unit))].into_iter().chain(values.map(|value| attribute("2.5.4.3", value))),
    )
}
