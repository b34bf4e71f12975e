//! Tests of `history`, `diff` and `undo` on Kubernetes objects.
//! `tests/external/kubernetes/undo.py` runs them under a control plane.

use std::process::{Command, Stdio};

use serde_json::{Value, json};
use test_support::skip;

use super::{Shell, expect, start_kelson_and_etcd};
use crate::helpers::KELSON;
use crate::helpers::grpc::{delete, range};
use crate::helpers::test_server::TestServer;

pub(super) const NAMESPACE: &str = "/registry/namespaces/shop";

pub(super) fn object(metadata: Value) -> String {
    Value::from_iter([("metadata", metadata)]).to_string()
}

pub(super) fn owned(uid: &str, owner: &str) -> String {
    object(json!({ "uid": uid, "ownerReferences": [{ "name": owner, "uid": owner, "controller": true }] }))
}

#[tokio::test]
async fn a_namespace_is_written_after_its_objects_and_each_object_after_its_owners() {
    let plain = |uid: &str| object(json!({ "uid": uid }));
    let account = json!({ "kubernetes.io/service-account.name": "sa", "kubernetes.io/service-account.uid": "sa" });
    let restored = [
        ("pods/shop/bare", plain("bare")),
        ("services/specs/shop/web", plain("web")),
        ("example.com/widgets/shop/z", plain("z")),
        ("example.com/widgets/shop/a", owned("a", "z")),
        ("serviceaccounts/shop/sa", owned("sa", "a")),
        ("secrets/shop/token", object(json!({ "uid": "token", "annotations": account }))),
        ("secrets/shop/opaque", "k8s:enc:aescbc:v1:key:".to_owned()),
        ("configmaps/shop/last", owned("last", "opaque")),
        ("namespaces/shop", plain("shop")),
    ];
    let left_out = [
        "pods/shop/owned",
        "events/shop/e",
        "namespaces/shop-2",
        "secrets/shop-2/shop",
        "clusterroles/shop",
        "example.com/shop/global",
    ];
    for (shell, member) in start_kelson_and_etcd().await {
        for (key, value) in restored.iter().cloned().chain(left_out.map(|key| (key, owned(key, "z")))) {
            member.put(&format!("/registry/{key}"), &value).await;
        }
        let deleted_at = member.put(NAMESPACE, &object(json!({ "deletionTimestamp": "2026-12-19T01:07:33Z" }))).await;
        let to = deleted_at - 1;
        let flags = "--controller-manager-stopped --api-server-key aescbc:v1:key,identity";
        let undo = format!("undo --namespace shop --to {to} {flags}");
        shell.expect(&undo, 1, "still being deleted").await;
        member.kv().delete_range(delete("/", "0")).await.unwrap();
        shell.expect(format!("undo --namespace shop --to {deleted_at}"), 1, "already being deleted").await;
        shell.expect(format!("{undo} --etcd-prefix /other"), 1, "did not exist").await;
        shell.expect(format!("{undo} --prefix /"), 1, "either --prefix or --namespace").await;
        shell.expect("undo --namespace= --to 2", 1, "not a namespace's name").await;

        shell.expect(&undo, 0, "Planned: restore 9\n").await;
        for typed in ["--namespace shop-2", "--prefix /registry/secrets/"] {
            shell.expect(format!("undo {typed} --to {to} --apply"), 1, "pass --namespace shop --to").await;
        }
        shell.expect(format!("{undo} --apply"), 0, "Applied: restore 9\n").await;
        let mut records = member.range(range("/", "0")).await.kvs;
        records.sort_by_key(|record| record.mod_revision());
        let keys: Vec<_> = records.iter().map(|record| record.key().escape_ascii().to_string()).collect();
        assert_eq!(keys, restored.each_ref().map(|(key, _)| format!("/registry/{key}")));
    }
}

#[tokio::test]
async fn objects_are_readable_on_a_terminal_and_unchanged_in_a_pipe() {
    let member = TestServer::start().await;
    let shell = Shell::new(&member.endpoint);
    for name in ["old", "new"] {
        let secret =
            json!({ "apiVersion": "v1", "kind": "Secret", "metadata": { "name": name }, "data": { "a": "c2VjcmV0" } });
        member.put("/s", &secret.to_string()).await;
    }
    member.put("/s", "plain").await;
    for line in ["history /s", "history --prefix /", "diff --prefix / 2 3"] {
        let text = shell.expect(format!("{line} --readable"), 0, "\n  -  name: old\n  +  name: new\n").await;
        assert!(!text.contains("c2VjcmV0"), "{text}");
        shell.expect(line, 0, r#"\"a\":\"c2VjcmV0\""#).await;
        assert_eq!(shell.json(&format!("{line} --readable")).await, shell.json(line).await);
    }
    let text = shell.expect("diff --prefix / 3 --readable", 0, "\n  + \"plain\"\n").await;
    assert!(text.contains("masked") && !text.contains("c2VjcmV0"), "{text}");
    shell.expect("history /s --readable --show-secrets", 0, "a: c2VjcmV0").await;

    if !Command::new("script").arg("--version").output().is_ok_and(|output| output.status.success()) {
        return skip("util-linux's `script` is not installed");
    }
    for (flag, part) in [("", "+  name: new"), ("--readable=false", "c2VjcmV0")] {
        let line = format!("{KELSON} history /s --endpoints {} --command-timeout 1m {flag}", member.endpoint);
        let mut terminal = Command::new("script");
        terminal.args(["-qec", &line, "/dev/null"]).stdin(Stdio::null());
        expect(terminal, 0, part).await;
    }
}
