//! Tests of the decoder for Kubernetes objects: against Kubernetes' own output, and with bad input.

use std::fs;

use base64::prelude::{BASE64_STANDARD, BASE64_URL_SAFE, Engine};
use kelson_server::readable::{Renderer, diff_lines, is_secret};
use serde_json::json;

const FIXTURES: &str = concat!(env!("CARGO_MANIFEST_DIR"), "/tests/fixtures/kubernetes");

fn field(number: u32, content: impl AsRef<[u8]>) -> Vec<u8> {
    let mut encoded = Vec::new();
    prost::encoding::bytes::encode(number, &content.as_ref().to_vec(), &mut encoded);
    encoded
}

fn pair(first: &str, second: &str) -> Vec<u8> {
    [field(1, first), field(2, second)].concat()
}

fn stored(kind: &str, fields: &[Vec<u8>]) -> Vec<u8> {
    [b"k8s\0".to_vec(), field(1, pair("v1", kind)), field(2, fields.concat())].concat()
}

fn secret(password: &str) -> Vec<u8> {
    let annotation = field(12, pair("kubectl.kubernetes.io/last-applied-configuration", password));
    stored("Secret", &[field(1, annotation), field(2, pair("password", password)), field(2, pair("user", "app"))])
}

fn without_managed_fields(yaml: &str) -> String {
    let mut is_skipping = false;
    let is_kept = |line: &&str| {
        is_skipping =
            *line == "  managedFields:\n" || is_skipping && (line.starts_with("  -") || line.starts_with("   "));
        !is_skipping
    };
    yaml.split_inclusive('\n').filter(is_kept).collect()
}

#[test]
fn objects_are_printed_as_kubernetes_prints_them() {
    let directory = std::env::var("KELSON_KUBERNETES_TESTDATA").unwrap_or_else(|_| FIXTURES.to_owned());
    let mut compared = 0;
    let mut differences = String::new();
    for path in fs::read_dir(directory).unwrap().map(|entry| entry.unwrap().path()) {
        let expected = fs::read_to_string(path.with_extension("yaml")).unwrap();
        // Types without object metadata are never stored.
        if path.extension().unwrap() != "pb" || !expected.contains("\n  managedFields:\n") {
            continue;
        }
        let printed = Renderer::new(true).yaml(b"k", &fs::read(&path).unwrap()).unwrap_or_default();
        let expected = without_managed_fields(&expected);
        if printed != expected {
            differences += &format!("{}\n{}", path.display(), diff_lines(&expected, &printed));
        }
        compared += 1;
    }
    println!("compared {compared} objects");
    assert!(compared >= 5 && differences.is_empty(), "{differences}");
}

#[test]
fn zero_values_are_omitted_unless_they_were_set() {
    // `hostNetwork` is a plain boolean, and `terminationGracePeriodSeconds` is optional.
    let pod = stored("Pod", &[field(1, [field(1, ""), field(8, "")].concat()), field(2, [11 << 3, 0, 4 << 3, 0])]);
    let expected =
        "apiVersion: v1\nkind: Pod\nmetadata: {}\nspec:\n  containers: null\n  terminationGracePeriodSeconds: 0\n";
    assert_eq!(Renderer::new(false).yaml(b"k", &pod).unwrap(), expected);
}

#[test]
fn diff_shows_that_a_masked_value_changed() {
    let renderer = Renderer::new(false);
    let [before, after] = ["hunter2", "hunter3"].map(|password| renderer.yaml(b"k", &secret(password)).unwrap());
    let diff = diff_lines(&before, &after);
    assert!(diff.contains("\n+  password: <masked, 7 bytes") && diff.contains("\n   user: <masked"), "{diff}");
    assert_eq!(diff_lines(&before, &before), "");
    assert_ne!(Renderer::new(false).yaml(b"k", &secret("hunter2")).unwrap(), before, "tags must not confirm a guess");
    assert!(Renderer::new(true).yaml(b"k", &secret("hunter2")).unwrap().contains("password: aHVudGVyMg=="));
}

#[test]
fn secrets_are_masked_in_both_encodings_even_if_truncated() {
    let json = br#"{"kind":"Secret","apiVersion":"v1","data":{"a":"aHVudGVyMg=="},"stringData":{"b":"hunter2"}}"#;
    for value in [secret("hunter2"), json.to_vec()] {
        for length in 18..=value.len() {
            let text = Renderer::new(false).yaml(b"k", &value[..length]).unwrap();
            assert!(text.contains("<masked") && !text.contains("hunter") && !text.contains("aHVu"), "{text}");
            assert!(is_secret(b"k", &value[..length]));
        }
    }
}

#[test]
fn embedded_and_yaml_secrets_are_masked_but_references_are_not() {
    let renderer = Renderer::new(false);
    let holder = |inner: &serde_json::Value| {
        let metadata = json!({ "annotations": { "applied": inner.to_string() } });
        json!({ "apiVersion": "a/v1", "kind": "A", "metadata": metadata, "spec": { "objects": [inner] } }).to_string()
    };
    let secret = json!({ "apiVersion": "v1", "kind": "Secret", "stringData": { "a": "hunter2" } });
    let truncated = secret.to_string().replace('}', "");
    for value in [holder(&secret), truncated, "apiVersion: v1\ndata:\n  a: hunter2\nkind: Secret\n".to_owned()] {
        let text = renderer.yaml(b"k", value.as_bytes()).unwrap();
        assert!(text.contains("<masked") && !text.contains("hunter") && is_secret(b"k", value.as_bytes()), "{text}");
    }
    let reference = holder(&json!({ "apiVersion": "v1", "kind": "Secret", "name": "a" }));
    assert!(!renderer.yaml(b"k", reference.as_bytes()).unwrap().contains("<masked"));
}

#[test]
fn a_possible_secret_is_masked_in_every_encoding() {
    let renderer = Renderer::new(false);
    let manifest = "---\n# chart\nkind: \"Secret\"\napiVersion: v1\nstringData:\n  a: hunter2\n";
    let gzip = b"\x1f\x8b\x08\0\0\0\0\0\0\x03hunter2 hunter2 hunter2";
    let config_map = |text: &str| stored("ConfigMap", &[field(2, pair("a", text))]);
    let list = json!({ "apiVersion": "v1", "kind": "SecretList", "items": [{ "stringData": { "a": "hunter2" } }] });
    let padding = " ".repeat(5 << 20);
    let encoded = BASE64_STANDARD.encode(manifest);
    let typed = json!({ "apiVersion": "a/v1", "kind": "A", "type": list });
    let template = json!({ "apiVersion": "a/v1", "kind": "A", "secretTemplate": { "stringData": { "a": "hunter2" } } });
    let values: [&[u8]; 19] = [
        b"x^\xab\x56hunter2",
        &config_map(&format!("data:;base64,{encoded}")),
        &config_map(&BASE64_URL_SAFE.encode(format!("{manifest}#???>>>???"))),
        &format!("manifest: {encoded}").into_bytes(),
        &Vec::from_iter(manifest.encode_utf16().flat_map(u16::to_le_bytes)),
        &typed.to_string().into_bytes(),
        &template.to_string().into_bytes(),
        b"\xd9\xd9\xf7\xa2\x44data\xa1\x41a\x47hunter2\x44kind\x46Secret",
        b"\xd9\xd9\xf7\xa2\x44data\xa1\x41a\x47hunter2",
        br#"{"apiVersion":"v1","data":{"a":"hunter2"},"kind":"Sec"#,
        br#"[{"kind": "Secret", "data": {"a": "hunter2"}}]"#,
        manifest.as_bytes(),
        gzip,
        &format!(r#"{{{padding}"kind": "Secret", "data": {{"a": "hunter2"}}}}"#).into_bytes(),
        &list.to_string().into_bytes(),
        &stored("SealedSecret", &[field(2, "hunter2")]),
        &stored("Future", &[field(2, secret("hunter2"))]),
        &config_map(manifest),
        // A Helm release.
        &config_map(&BASE64_STANDARD.encode(gzip)),
    ];
    for (position, value) in values.into_iter().enumerate() {
        let text = renderer.yaml_of_any_kind(b"k", value).unwrap_or_default();
        assert!(text.contains("<masked") && !text.contains("hunter") && !text.contains("H4sI"), "{position}: {text}");
        assert!(is_secret(b"k", value), "{position}");
    }
    assert!(is_secret(b"/registry/secrets/shop/a", b"hunter2"));
    let others: [&[u8]; 7] = [
        b"x^2",
        br#"{"properties":{"stringData":{"additionalProperties":{"type":"string"},"type":"object"}}}"#,
        b"hunter2",
        br#"{"apiVersion":"1.0","data":{"a":1}}"#,
        b"apiVersion: v1\ndata:\n  a: b\nkind: ConfigMap\n",
        b"\xd9\xd9\xf7\xa2\x44kind\x46Widget\x48metadata\xa0",
        &config_map("9f86d081884c7d659a2feaa0c55ad015a3bf4f1b2b0b822cd15d6c15b0f00a08"),
    ];
    assert_eq!(others.map(|value| is_secret(b"k", value)), [false; 7]);
}

#[test]
fn unknown_fields_are_numbered_and_other_values_are_left_to_the_caller() {
    let renderer = Renderer::new(false);
    let fields = [field(1, field(1, "a")), field(99, field(2, "new"))];
    let expected = "apiVersion: v1\nfield 99:\n  field 2: new\nkind: Pod\nmetadata:\n  name: a\n";
    assert_eq!(renderer.yaml(b"k", &stored("Pod", &fields)).unwrap(), expected);
    let unknown = stored("Future", &fields);
    assert_eq!(renderer.yaml_of_any_kind(b"k", &unknown).unwrap(), expected.replace("Pod", "Future"));
    for value in [&unknown[..], b"", b"k8s\0", b"k8s:enc:aescbc:v1:key1:x", br#"{"kind":"cat"}"#] {
        assert_eq!(renderer.yaml(b"k", value), None);
    }
}

#[test]
fn strings_keep_their_type_and_cannot_control_a_terminal() {
    for (text, expected) in [
        ("10.0.0.1", "10.0.0.1"),
        ("1e3", r#""1e3""#),
        ("No", r#""No""#),
        ("it's: here", "'it''s: here'"),
        ("a\n\nb", "|-\n  a\n\n  b"),
        (" a\n\n", "|2+\n   a\n"),
        ("\x1b[2J\r\n\u{9b}\u{202e}", r#""\u001b[2J\r\n\u009b\u202e""#),
    ] {
        let object = json!({ "apiVersion": "a/v1", "kind": "A", "spec": text }).to_string();
        let printed = Renderer::new(false).yaml(b"k", object.as_bytes()).unwrap();
        assert_eq!(printed, format!("apiVersion: a/v1\nkind: A\nspec: {expected}\n"));
    }
}

#[test]
fn corrupt_deep_and_expanding_objects_stay_within_limits() {
    let renderer = Renderer::new(true);
    let lease = fs::read(format!("{FIXTURES}/coordination.k8s.io.v1.Lease.pb")).unwrap();
    for index in 0..lease.len() {
        for byte in [0, 0x1b, 0xff] {
            let mut corrupt = lease.clone();
            corrupt[index] = byte;
            assert!(!renderer.yaml_of_any_kind(b"k", &corrupt).unwrap_or_default().contains(['\0', '\x1b']));
        }
    }
    let deep = (0..5000).fold(Vec::new(), |inner, _| field(99, inner));
    assert!(renderer.yaml(b"k", &stored("Pod", &[deep])).unwrap().lines().count() < 40);
    let containers = field(2, "").repeat(100_000);
    assert_eq!(renderer.yaml(b"k", &stored("Pod", &[field(2, containers)])), None);
    let indented = (0..100).fold(json!("a\n".repeat(100_000)), |inner, _| json!([inner]));
    let object = json!({ "apiVersion": "a/v1", "kind": "A", "spec": indented });
    assert_eq!(renderer.yaml(b"k", object.to_string().as_bytes()), None);
}
