//! Generates chain descriptions: each change at each position, related pairs, and seeded mixtures.
//!
//! The lists are separated by white space. They say nothing about verdicts, which only etcd provides.

use test_support::random::Random;

const KEYS: &str = "key=p256 key=p384 key=p521 key=ed25519 key=rsa key=pss";
const HASHES: &str = "hash=256 hash=384 hash=512 hash=1 hash=224 null=yes signature=wrong";
const USAGES: &str = "eku=server eku=client eku=!server,client eku=any eku= eku=1.2.3 eku=1.2.3,client
    eku=2.16.840.1.113730.4.1 usage=!sign usage=!cert,crl usage=sign,cert usage=encipher usage= usage=#0303070080";
const STRUCTURE: &str = "basic=none basic=leaf basic=ca basic=ca,0 basic=!ca,1 basic=ca,2 basic=leaf,0 version=1
    version=2 trusted=yes sent=2 subject=parent skid=a akid=a akid=b order=reversed tls=1.2";
const ISSUERS: &str = "sent=0 sent=1 twins=1,key=p256 twins=2,eku=server twins=1,until=210101000000Z
    twins=1,basic=ca,0 twins=1,names=-dns:etcd twins=1,1.2.3=!#0500";
const ENCODINGS: &str = "cn= cn=utf8:é cn=utf8:other cn=utf8:other,utf8:app cn=utf8:app,utf8: cn=t61:app_1 cn=t61:é
    cn=bmp:app cn=bmp:é cn=bmp:😀 cn=printable:app cn=printable:app_1 cn=printable:*& cn=ia5:app_1 cn=ia5:é cn=numeric:1
    cn=numeric:app cn=visible:app cn=universal:app cn=der:0c01ff cn=der:1e0400e90000 cn=der:1e02fffe cn=der:1e0161
    cn=der:0c0461707000 cn=der:0c8103617070 issuer-cn=printable:app issuer-cn=utf8:APP";
const IRREGULAR: &str = "version=4 serial=00 serial=ff serial=0001 serial=
    serial=0102030405060708090a0b0c0d0e0f101112131415161718 until=210101000000Z until=500101000000Z
    until=99991231235959Z until=21200101000000.5Z from=21100101000000Z from=500101000000Z from=2001010000Z
    from=200101000000+0130 from=200101000000+0000 from=200230000000Z from=200101000060Z from=19000101000000Z
    1.2.3=#0500 1.2.3=!#0500 1.2.4294967296=#0500 2.5.29.18=!#3000 2.16.840.1.113730.1.1=!#030206c0
    2.5.29.19=#30030101ff basic=ca,-1 basic=#3003010101 basic=#3003010100 basic=#30030101ff00 usage=#03020784 eku=#0500
    skid=!a akid=!a skid=#0500 akid=#3000 aia=uri:x aia=!uri:x aia=#0500 crldp=!uri:x crldp=dir:x crldp=#30063004a002a100
    san=none san= san=! san=!dir:x san=dir:x san=!dns:a.etcd san=dns:é san=#3003870101 names= names=+dir:x names=!+dir:x
    names=-dir:x names=+dns:etcd. names=+dns:. names=+uri:10.0.0.1 names=+email:@etcd names=+ip:10.0.0.0/255.0.255.0
    names=+ip:10.0.0.0 policies=!1 policies=1,1 policies=4294967296 map=!1>2 explicit=!0 explicit=-1 inhibit-any=!0";
const POLICIES: &str = "policies=1 policies=1 policies=2 policies=1,2 policies=any policies=any policies=!any,2 .";
const POLICY_RULES: &str = "explicit=0 explicit=0 explicit=1 explicit=2 explicit=0,0 explicit=,0 explicit=0,1 map=1>2
    map=1>2 map=2>1,2>2 map=1>2,2>1 map=any>1 inhibit-any=0 inhibit-any=1 subject=parent subject=parent";

const HOSTS: &str = "a.etcd A.ETCD a.etcd. b.a.etcd etcd a_1.etcd";
const PATTERNS: &str = "dns:a.etcd dns:*.etcd dns:*.ETCD dns:*.a.etcd dns:* dns:*.* dns:a*.etcd dns:a.* dns:a.etcd.
    dns:*.etcd. dns:.etcd dns:a_1.etcd dns:a..b,dns:etcd";
const URIS: &str = "uri:urn:a:%zz uri:/path uri://etcd uri::x uri:1a:b uri:x://u:p@etcd uri:x://u^@etcd uri:x://etcd:x
    uri:x://etcd. uri:x://etcd.:1 uri:x://a..etcd uri:x://etcd/%zz uri:x://etcd?%zz uri:x://etcd#%zz uri:x://%61.etcd
    uri:x://[::1]:1 uri:x://[a] uri:x://10.0.0.1 uri:x://a:1:2 uri:http://a:1:2 uri:x://a^.etcd uri:x:///a uri:";
/// Alternative names of one type, and constraints of that type.
const NAMES: [(&str, &str); 4] = [
    ("dns:a.etcd dns:etcd dns:*.etcd dns:b.a.etcd dns:xetcd dns:a.etcd. dns:", "dns:etcd dns:.etcd dns:A.etcd dns:"),
    (
        "ip:127.0.0.1 ip:10.0.0.1 ip:::1 ip:::ffff:127.0.0.1",
        "ip:127.0.0.0/255.0.0.0 ip:10.0.0.1/255.255.255.255 ip:0.0.0.0/0.0.0.0 ip:::/::",
    ),
    (
        r#"email:u@etcd email:U@etcd email:u@a.ETCD email:"u"@etcd email:\u@etcd email:u.@etcd email:u"#,
        "email:etcd email:.etcd email:u@Etcd",
    ),
    ("uri:spiffe://etcd/a uri:spiffe://a.ETCD:1/a uri:spiffe://other/etcd uri:urn:etcd", "uri:etcd uri:.etcd"),
];

/// Cases that no list produces: key errors, and the limits of the path search.
const SINGLE: [&str; 10] = [
    ". | key=k256",
    ". | key=k256 | .",
    ". | twins=1,serial=ff | .",
    ". | sent=110 | .",
    ". | twins=98,key=p256 | .",
    ". | twins=99,key=p256 | .",
    "akid=a | skid=a twins=110,skid=b;key=p256 | .",
    ". | . | . | . | . | . | . | . | . | . | . | . | .",
    "san=ip:127.0.0.1 | names=+ip:127.0.0.5/255.0.0.0",
    "san=ip:127.0.0.1 | names=+ip:10.0.0.5/255.0.0.0,+ip:127.0.0.5/255.0.0.0",
];

pub fn systematic() -> Vec<String> {
    let mut cases = Vec::from(SINGLE.map(str::to_owned));
    let mut cross = |left: &str, right: &str, case: fn(&str, &str) -> String| {
        cases.extend(left.split_whitespace().flat_map(|a| right.split_whitespace().map(move |b| case(a, b))));
    };
    let position = |change: &str, shape: &str| shape.replace('|', " | ").replace('X', change);
    for changes in [HASHES, USAGES, STRUCTURE, ENCODINGS, IRREGULAR] {
        cross(changes, "X|. .|X|. .|.|X", position);
    }
    cross(USAGES, "X", position);
    cross(ISSUERS, ".|X|. .|.|X", position);
    cross(HASHES, KEYS, |hash, key| format!("{hash} | {key}"));
    cross(KEYS, "1.2 1.3", |key, version| format!("{key} tls={version} | ."));
    let dial = |name: &str, host: &str| format!("san={name} host={host} | .");
    cross(PATTERNS, HOSTS, dial);
    cross(NAMES[1].0, "127.0.0.1 ::1", dial);
    cross("dns:127.0.0.1 dns:*.0.0.1", "127.0.0.1", dial);
    cross(URIS, ". names=+dns:etcd", |name, root| format!("san={name} | {root}"));
    for (names, bases) in NAMES {
        cross(names, bases, |name, base| format!("san={name} | names=!+{base}"));
        cross(names, bases, |name, base| format!("san={name} | names=-{base} | ."));
    }
    cases
}

/// Chains of one to five certificates. Each has a theme, so that related changes meet.
pub fn random(seed: u64, count: usize) -> Vec<String> {
    let random = &mut Random::new(seed);
    let case = |index: usize| {
        let theme = [general_changes, general_changes, name_changes, policy_changes][index % 4];
        let levels = (0..random.pick(&[1, 2, 2, 3, 3, 3, 4, 4, 5])).map(|depth| {
            let changes = theme(random, depth);
            if changes.is_empty() { ".".to_owned() } else { changes.join(" ") }
        });
        Vec::from_iter(levels).join(" | ")
    };
    (0..count).map(case).collect()
}

fn pick(random: &mut Random, list: &str) -> String {
    random.pick(&Vec::from_iter(list.split_whitespace())).to_owned()
}

/// Picks from each list with its probability in percent.
fn sample(random: &mut Random, lists: &[(&str, usize)]) -> Vec<String> {
    lists.iter().flat_map(|&(list, percent)| random.percent(percent).then(|| pick(random, list))).collect()
}

fn general_changes(random: &mut Random, depth: usize) -> Vec<String> {
    let mut changes = sample(random, &[(KEYS, 20), (HASHES, 15), (USAGES, 30), (STRUCTURE, 40), (ENCODINGS, 15)]);
    changes.extend(sample(random, &[(IRREGULAR, 10), (ISSUERS, if depth > 0 { 20 } else { 0 })]));
    changes
}

fn name_changes(random: &mut Random, depth: usize) -> Vec<String> {
    let mut changes = sample(random, &[("subject=parent trusted=yes", 10)]);
    if depth == 0 || random.percent(20) {
        let names = sample(random, &NAMES.map(|(names, _)| (names, 30)));
        changes.push(format!("san={},{}", pick(random, "dns:a.etcd dns:*.etcd"), names.join(",")));
    }
    let bases = sample(random, &NAMES.map(|(_, bases)| (bases, 20)).repeat(2));
    if !bases.is_empty() {
        let constraints: Vec<_> = bases.iter().map(|base| pick(random, "+ + + -") + base).collect();
        changes.push(format!("names={}", constraints.join(",")));
    }
    changes
}

fn policy_changes(random: &mut Random, _depth: usize) -> Vec<String> {
    sample(random, &[(POLICIES, 100), (POLICY_RULES, 80), (POLICY_RULES, 60)])
}
