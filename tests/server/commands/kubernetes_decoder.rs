//! Tests of the decoder for Kubernetes objects: against Kubernetes' own output, and with bad input.

use std::fs;

use kelson::internal::readable::{Renderer, diff_lines, is_secret};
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
        let printed = Renderer::new(true).yaml(&fs::read(&path).unwrap()).unwrap_or_default();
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
    assert_eq!(Renderer::new(false).yaml(&pod).unwrap(), expected);
}

#[test]
fn diff_shows_that_a_masked_value_changed() {
    let renderer = Renderer::new(false);
    let [before, after] = ["hunter2", "hunter3"].map(|password| renderer.yaml(&secret(password)).unwrap());
    let diff = diff_lines(&before, &after);
    assert!(diff.contains("\n+  password: <masked, 7 bytes") && diff.contains("\n   user: <masked"), "{diff}");
    assert_eq!(diff_lines(&before, &before), "");
    assert_ne!(Renderer::new(false).yaml(&secret("hunter2")).unwrap(), before, "tags must not confirm a guess");
    assert!(Renderer::new(true).yaml(&secret("hunter2")).unwrap().contains("password: aHVudGVyMg=="));
}

#[test]
fn secrets_are_masked_in_both_encodings_even_if_truncated() {
    let json = br#"{"kind":"Secret","apiVersion":"v1","data":{"a":"aHVudGVyMg=="},"stringData":{"b":"hunter2"}}"#;
    for value in [secret("hunter2"), json.to_vec()] {
        for length in 18..=value.len() {
            let text = Renderer::new(false).yaml(&value[..length]).unwrap();
            assert!(text.contains("<masked") && !text.contains("hunter") && !text.contains("aHVu"), "{text}");
            assert!(is_secret(&value[..length]));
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
        let text = renderer.yaml(value.as_bytes()).unwrap();
        assert!(text.contains("<masked") && !text.contains("hunter") && is_secret(value.as_bytes()), "{text}");
    }
    let reference = holder(&json!({ "apiVersion": "v1", "kind": "Secret", "name": "a" }));
    assert!(!renderer.yaml(reference.as_bytes()).unwrap().contains("<masked"));
}

#[test]
fn unknown_fields_are_numbered_and_other_values_are_left_to_the_caller() {
    let renderer = Renderer::new(false);
    let fields = [field(1, field(1, "a")), field(99, field(2, "new"))];
    let expected = "apiVersion: v1\nfield 99:\n  field 2: new\nkind: Pod\nmetadata:\n  name: a\n";
    assert_eq!(renderer.yaml(&stored("Pod", &fields)).unwrap(), expected);
    let unknown = stored("Future", &fields);
    assert_eq!(renderer.yaml_of_any_kind(&unknown).unwrap(), expected.replace("Pod", "Future"));
    for value in [&unknown[..], b"", b"k8s\0", b"k8s:enc:aescbc:v1:key1:x", br#"{"kind":"cat"}"#] {
        assert_eq!(renderer.yaml(value), None);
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
        let printed = Renderer::new(false).yaml(object.as_bytes()).unwrap();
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
            assert!(!renderer.yaml_of_any_kind(&corrupt).unwrap_or_default().contains(['\0', '\x1b']));
        }
    }
    let deep = (0..5000).fold(Vec::new(), |inner, _| field(99, inner));
    assert!(renderer.yaml(&stored("Pod", &[deep])).unwrap().lines().count() < 40);
    let containers = field(2, "").repeat(100_000);
    assert_eq!(renderer.yaml(&stored("Pod", &[field(2, containers)])), None);
    let indented = (0..100).fold(json!("a\n".repeat(100_000)), |inner, _| json!([inner]));
    let object = json!({ "apiVersion": "a/v1", "kind": "A", "spec": indented });
    assert_eq!(renderer.yaml(object.to_string().as_bytes()), None);
}
