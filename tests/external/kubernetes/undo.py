"""Deletes a namespace and restores it by the manual's steps under a running control plane. Started by `run.sh undo`."""

import argparse
import base64
import json
import os
import re
import signal
import subprocess
import sys
import tempfile
from pathlib import Path

from api import Refused, Watch
from plane import Plane
from scenario import equal, wait_for

NAMESPACES = "/api/v1/namespaces"
CONFIGMAPS = f"{NAMESPACES}/shop/configmaps"
SECRETS = f"{NAMESPACES}/shop/secrets"
ACCOUNTS = f"{NAMESPACES}/shop/serviceaccounts"
PODS = f"{NAMESPACES}/shop/pods"
DEPLOYMENTS = "/apis/apps/v1/namespaces/shop/deployments"
REPLICASETS = "/apis/apps/v1/namespaces/shop/replicasets"
STATEFULSETS = "/apis/apps/v1/namespaces/shop/statefulsets"
SERVICES = f"{NAMESPACES}/shop/services"
CLAIMS = f"{NAMESPACES}/shop/persistentvolumeclaims"
WIDGETS = "/apis/example.com/v1/namespaces/shop/widgets"
LEASE = "/apis/coordination.k8s.io/v1/namespaces/kube-system/leases/kube-controller-manager"
DEFINITIONS = "/apis/apiextensions.k8s.io/v1/customresourcedefinitions"
VOLUMES = "/api/v1/persistentvolumes"
WORKLOADS = (DEPLOYMENTS, REPLICASETS, STATEFULSETS)
COLLECTIONS = (NAMESPACES, CONFIGMAPS, SECRETS, ACCOUNTS, SERVICES, CLAIMS, WIDGETS, *WORKLOADS)
MANUAL = Path(__file__).parents[3] / "docs/src/run/undo.md"
# More than one batch of writes.
CONFIGMAP_COUNT = 150


def shell(plane: Plane, script: str, reply: str = "") -> str:
    """Runs commands with the variables that the manual asks for."""
    programs = {"KELSON": os.path.abspath(os.environ["KELSON"]), "PATH": f"{os.environ['KUBE_BIN']}:{os.defpath}"}
    environment = programs | {
        "HOME": os.path.abspath(plane.folder),
        "KUBECONFIG": plane.path("kubeconfig"),
        "ETCDCTL_ENDPOINTS": plane.members["store"].endpoint,
        "BACKUP": plane.path("backup"),
    }
    command = ["bash", "-ec", 'kelson() { "$KELSON" "$@"; }\n' + script]
    return subprocess.check_output(command, env=environment, input=reply, text=True)


def encrypt_secrets(plane: Plane) -> None:
    """Makes the API server hide the owners of Secrets from the store."""
    keys = [{"name": "test", "secret": base64.b64encode(os.urandom(32)).decode()}]
    resources = [{"resources": ["secrets"], "providers": [{"aescbc": {"keys": keys}}]}]
    config = {"apiVersion": "apiserver.config.k8s.io/v1", "kind": "EncryptionConfiguration", "resources": resources}
    plane.write("encryption.json", json.dumps(config))
    plane.more_flags["encryption-provider-config"] = plane.path("encryption.json")


def cached(plane: Plane, path: str) -> dict[str, object]:
    """Lists a collection from the API server's watch cache, by UID."""
    items = plane.api.get(f"{path}?resourceVersion=0")["items"]
    return {one["metadata"]["uid"]: (one["metadata"]["name"], one.get("data"), one.get("spec")) for one in items}


def define_widgets(plane: Plane) -> None:
    version = {"name": "v1", "served": True, "storage": True, "schema": {"openAPIV3Schema": {"type": "object"}}}
    names = {"plural": "widgets", "kind": "Widget"}
    spec = {"group": "example.com", "scope": "Namespaced", "names": names, "versions": [version]}
    definition = {"metadata": {"name": "widgets.example.com"}, "spec": spec}
    plane.api.create(DEFINITIONS, definition)
    wait_for("the custom resource", lambda: plane.api.get(WIDGETS))


def create_owned_objects(plane: Plane) -> None:
    """Creates a chain of owners that runs against the order of the keys."""
    kind = {"apiVersion": "example.com/v1", "kind": "Widget"}
    owners: list[dict[str, str]] = []
    for name in ("z", "a"):
        widget = plane.api.create(WIDGETS, {**kind, "metadata": {"name": name, "ownerReferences": owners}})
        owners = [{**kind, "name": name, "uid": widget["metadata"]["uid"]}]
    for path in (ACCOUNTS, SECRETS):
        plane.api.create(path, {"metadata": {"name": "owned", "ownerReferences": owners}})
    metadata = {"name": "account", "annotations": {"kubernetes.io/service-account.name": "owned"}}
    plane.api.create(SECRETS, {"metadata": metadata, "type": "kubernetes.io/service-account-token"})
    wait_for("the account's token", lambda: plane.api.get(f"{SECRETS}/account").get("data"))


def create_database(plane: Plane) -> None:
    """Creates a StatefulSet that owns its claim, so that the claim cannot be restored first."""
    size = {"storage": "1Gi"}
    modes = ["ReadWriteOnce"]
    volume = {"capacity": size, "accessModes": modes, "hostPath": {"path": "/data"}}
    plane.api.create(VOLUMES, {"metadata": {"name": "data"}, "spec": volume})
    labels = {"app": "db"}
    claim = {"metadata": {"name": "data"}, "spec": {"accessModes": modes, "resources": {"requests": size}}}
    spec = {
        "selector": {"matchLabels": labels},
        "template": {"metadata": {"labels": labels}, "spec": {"containers": [{"name": "db", "image": "db"}]}},
        "volumeClaimTemplates": [claim],
        "persistentVolumeClaimRetentionPolicy": {"whenDeleted": "Delete"},
    }
    plane.api.create(STATEFULSETS, {"metadata": {"name": "db"}, "spec": spec})
    service = {"type": "NodePort", "selector": labels, "ports": [{"port": 1}]}
    plane.api.create(SERVICES, {"metadata": {"name": "db"}, "spec": service})
    wait_for("the bound claim", lambda: is_bound(plane))


def is_bound(plane: Plane) -> bool:
    return all(plane.api.get(path)["status"]["phase"] == "Bound" for path in (f"{VOLUMES}/data", f"{CLAIMS}/data-db-0"))


def populate(plane: Plane) -> None:
    plane.api.create(NAMESPACES, {"metadata": {"name": "shop"}})
    plane.api.create(SECRETS, {"metadata": {"name": "token"}, "stringData": {"token": "1"}})
    # This one shows that the API server still has the encryption key.
    plane.api.create(f"{NAMESPACES}/default/secrets", {"metadata": {"name": "other"}})
    for number in range(CONFIGMAP_COUNT):
        plane.api.create(CONFIGMAPS, {"metadata": {"name": f"c{number}"}, "data": {"number": str(number)}})
    labels = {"app": "web"}
    template = {"metadata": {"labels": labels}, "spec": {"containers": [{"name": "web", "image": "web"}]}}
    spec = {"replicas": 2, "selector": {"matchLabels": labels}, "template": template}
    plane.api.create(DEPLOYMENTS, {"metadata": {"name": "web"}, "spec": spec})
    create_owned_objects(plane)
    create_database(plane)
    wait_for("three Pods", lambda: len(cached(plane, PODS)) == 3)
    wait_for("the root CA's ConfigMap", lambda: len(cached(plane, CONFIGMAPS)) == CONFIGMAP_COUNT + 1)


def undo(plane: Plane, revision: str) -> None:
    """Runs the code blocks of the manual, after a compaction has dropped `revision`."""
    section = MANUAL.read_text().partition("## A deleted Kubernetes namespace")[2]
    wait, restore, check = re.findall(r"```sh needs=kubernetes\n(.*?)```", section, re.DOTALL)
    shell(plane, wait)
    if plane.store == "etcd":
        shell(plane, 'kelson ctl snapshot save "$BACKUP"')
    shell(plane, f"kelson ctl compact {int(revision) + 1}")
    plan = f'{restore.replace("--confirm", "").strip()} 2>&1 || true'
    wait_for("the backup of the deletion", lambda: f"Undo to revision {revision}," in shell(plane, plan))
    expect_refusal(plane, '--namespace shop --from "$BACKUP"', "first restart kube-controller-manager")
    leader = plane.api.get(LEASE)["spec"]["holderIdentity"]
    plane.stop("kube-controller-manager")
    plane.start_controllers()
    wait_for("the new leader", lambda: plane.api.get(LEASE)["spec"]["holderIdentity"] != leader)
    plane.write("undo.log", shell(plane, restore, "yes\n"))
    shell(plane, check)


def expect_refusal(plane: Plane, arguments: str, reason: str) -> None:
    output = shell(plane, f"! kelson undo {arguments} --apply 2>&1")
    equal(reason in output, True, f"{reason!r} in {output!r}:")


def check_allocations_are_taken(plane: Plane) -> None:
    spec = plane.api.get(f"{SERVICES}/db")["spec"]
    same_port = {"type": "NodePort", "ports": spec["ports"]}
    same_address = {"clusterIP": spec["clusterIP"], "ports": [{"port": 1}]}
    for wanted in (same_port, same_address):
        try:
            plane.api.create(f"{NAMESPACES}/default/services", {"metadata": {"name": "second"}, "spec": wanted})
        except Refused as refusal:
            equal("already allocated" in str(refusal), True, str(refusal))
        else:
            raise AssertionError(f"a second Service got {wanted}")


def check_refusals(plane: Plane) -> None:
    ports = plane.api.get(f"{SERVICES}/db")["spec"]["ports"]
    plane.api.delete(f"{SERVICES}/db")
    plane.api.create(SERVICES, {"metadata": {"name": "second"}, "spec": {"type": "NodePort", "ports": ports}})
    expect_refusal(plane, "/registry/services/specs/shop/db", f"node port {ports[0]['nodePort']} now belongs to")
    accounts = len(cached(plane, ACCOUNTS))
    plane.api.delete(f"{WIDGETS}/a")
    wait_for("the collection of the account", lambda: len(cached(plane, ACCOUNTS)) < accounts)
    expect_refusal(plane, "/registry/serviceaccounts/shop/owned", 'its owner Widget "a" is gone')
    shell(plane, "kelson undo /registry/example.com/widgets/shop/a --apply")
    plane.api.delete(f"{DEFINITIONS}/widgets.example.com")
    wait_for("the end of the definition", lambda: not cached(plane, DEFINITIONS))
    expect_refusal(plane, "/registry/example.com/widgets/shop/z", "is gone or being deleted")


def run(plane: Plane) -> None:
    plane.more_flags = {"etcd-compaction-interval": "0"}
    encrypt_secrets(plane)
    if plane.store == "kelson":
        plane.store_flags = {"backup-dir": plane.path("backup"), "backup-log-interval": "1s"}
    plane.start_store()
    plane.start_apiserver()
    plane.wait_ready()
    define_widgets(plane)
    plane.start_controllers()
    populate(plane)
    before = [cached(plane, path) for path in COLLECTIONS]
    watch = Watch(plane.api, CONFIGMAPS, plane.api.get(CONFIGMAPS)["metadata"]["resourceVersion"])
    revision = str(int(plane.api.delete(f"{NAMESPACES}/shop")["metadata"]["resourceVersion"]) - 1)
    wait_for("the deletion", lambda: len(cached(plane, NAMESPACES)) < len(before[0]) and not cached(plane, CONFIGMAPS))
    later = plane.api.create(f"{NAMESPACES}/default/configmaps", {"metadata": {"name": "later"}})

    undo(plane, revision)
    print("ok the commands in the manual succeed")
    check_allocations_are_taken(plane)
    print("ok the restored node port and cluster IP are not given out again")
    wait_for("the restored objects", lambda: [cached(plane, path) for path in COLLECTIONS] == before)
    print("ok the watch caches have the objects, with their UIDs and contents")
    wait_for("the watch's events", lambda: len(watch.added) == CONFIGMAP_COUNT + 1 and not watch.deleted)
    equal((watch.broken, watch.restarts), ([], 0), "errors and restarts of the watch:")
    watch.stop()
    print("ok an open watch sees every ConfigMap return")
    equal(plane.api.get(f"{NAMESPACES}/default/configmaps/later"), later)
    print("ok a write after the deletion is unchanged")
    wait_for("the bound claim", lambda: is_bound(plane))
    wait_for("three Pods", lambda: len(cached(plane, PODS)) == 3)
    equal([cached(plane, path) for path in COLLECTIONS], before, "objects after the controllers have run:")
    print("ok the volume is bound again, and no controller has deleted or replaced an object")
    plane.api.patch(f"{DEPLOYMENTS}/web", {"spec": {"replicas": 3}})
    wait_for("four Pods", lambda: len(cached(plane, PODS)) == 4)
    equal(plane.ended(), {}, "processes that exited:")
    print("ok the restored Deployment scales, and no component has exited")
    check_refusals(plane)
    print("ok an object is refused if its port is taken, or its owner or definition is gone")


def main() -> None:
    parser = argparse.ArgumentParser()
    parser.add_argument("--only-etcd", action="store_true")
    parser.add_argument("--keep")
    options = parser.parse_args()
    signal.signal(signal.SIGTERM, lambda *_: sys.exit(1))  # runs the cleanup below
    with tempfile.TemporaryDirectory(prefix="kelson-kubernetes-") as scratch:
        plane = Plane("etcd" if options.only_etcd else "kelson", options.keep or scratch)
        try:
            run(plane)
        finally:
            plane.stop_all()


if __name__ == "__main__":
    main()
