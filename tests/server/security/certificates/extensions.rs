//! Encodes the extensions in a chain's description.
//!
//! A value is a comma-separated list, or `#` and raw DER in hex. A leading `!` marks the extension
//! as critical, and `none` omits it. A name that starts with a digit is an OID.

use std::net::IpAddr;

use super::der::{TRUE, element, hex, integer, oid, sequence};

pub fn encode(name: &str, value: &str) -> Vec<u8> {
    let id = match name {
        "skid" => "2.5.29.14",
        "usage" => "2.5.29.15",
        "san" => "2.5.29.17",
        "basic" => "2.5.29.19",
        "names" => "2.5.29.30",
        "crldp" => "2.5.29.31",
        "policies" => "2.5.29.32",
        "map" => "2.5.29.33",
        "akid" => "2.5.29.35",
        "explicit" => "2.5.29.36",
        "eku" => "2.5.29.37",
        "inhibit-any" => "2.5.29.54",
        "aia" => "1.3.6.1.5.5.7.1.1",
        dotted => dotted,
    };
    let (critical, value) = value.strip_prefix('!').map_or((Vec::new(), value), |rest| (TRUE.into(), rest));
    let items = || value.split_terminator(',');
    let (first, second) = value.split_once(',').unwrap_or((value, ""));
    let contents = match name {
        _ if value == "none" => return Vec::new(),
        _ if value.starts_with('#') => hex(&value[1..]),
        "basic" => sequence([if first == "ca" { TRUE.into() } else { Vec::new() }, integer(2, second)]),
        "usage" => element(3, [0, items().map(key_usage).sum()]),
        "eku" => sequence(items().map(extended_usage)),
        "san" => sequence(items().map(general_name)),
        // `+` permits and `-` excludes.
        "names" => sequence([('+', 0xa0), ('-', 0xa1)].map(|(sign, tag)| {
            let bases = items().filter_map(|item| item.strip_prefix(sign));
            let subtrees: Vec<u8> = bases.flat_map(|base| sequence([general_name(base)])).collect();
            if subtrees.is_empty() { subtrees } else { element(tag, subtrees) }
        })),
        "policies" => sequence(items().map(|name| sequence([policy(name)]))),
        "map" => sequence(items().map(|pair| sequence(pair.split('>').map(policy)))),
        // requireExplicitPolicy, then inhibitPolicyMapping.
        "explicit" => sequence([integer(0x80, first), integer(0x81, second)]),
        "inhibit-any" => integer(2, value),
        "skid" => element(4, value),
        "akid" => sequence([element(0x80, value)]),
        "crldp" => sequence([sequence([element(0xa0, element(0xa0, general_name(value)))])]),
        "aia" => sequence([sequence([oid("1.3.6.1.5.5.7.48.2"), general_name(value)])]),
        _ => panic!("{name} needs a value in hex"),
    };
    sequence([oid(id), critical, element(4, contents)])
}

fn key_usage(name: &str) -> u8 {
    0x80 >> ["sign", "commit", "encipher", "data", "agree", "cert", "crl"].iter().position(|bit| *bit == name).unwrap()
}

fn extended_usage(name: &str) -> Vec<u8> {
    oid(match name {
        "server" => "1.3.6.1.5.5.7.3.1",
        "client" => "1.3.6.1.5.5.7.3.2",
        "any" => "2.5.29.37.0",
        dotted => dotted,
    })
}

fn policy(name: &str) -> Vec<u8> {
    if name == "any" { oid("2.5.29.32.0") } else { oid(&format!("1.2.3.{name}")) }
}

fn general_name(name: &str) -> Vec<u8> {
    let octets = |address: &str| match address.parse().unwrap() {
        IpAddr::V4(ip) => ip.octets().to_vec(),
        IpAddr::V6(ip) => ip.octets().to_vec(),
    };
    match name.split_once(':').unwrap() {
        ("email", address) => element(0x81, address),
        ("dns", host) => element(0x82, host),
        ("dir", unit) => element(0xa4, sequence([element(0x31, sequence([oid("2.5.4.11"), element(12, unit)]))])),
        ("uri", uri) => element(0x86, uri),
        ("ip", address_and_mask) => element(0x87, Vec::from_iter(address_and_mask.split('/').flat_map(octets))),
        _ => panic!("unknown name type in {name}"),
    }
}
