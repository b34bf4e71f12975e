"""Deletes a namespace and restores it with `kelson undo` under a running control plane. Started by `run.sh undo`."""

import argparse
import base64
import json
import os
import signal
import subprocess
import sys
import tempfile

from plane import Plane
from scenario import equal, wait_for

from api import Watch

NAMESPACES = "/api/v1/namespaces"
CONFIGMAPS = f"{NAMESPACES}/shop/configmaps"
SECRETS = f"{NAMESPACES}/shop/secrets"
ACCOUNTS = f"{NAMESPACES}/shop/serviceaccounts"
PODS = f"{NAMESPACES}/shop/pods"
DEPLOYMENTS = "/apis/apps/v1/namespaces/shop/deployments"
COLLECTIONS = (NAMESPACES, CONFIGMAPS, SECRETS, DEPLOYMENTS, ACCOUNTS)
# Controllers create these objects again.
GENERATED = {"/registry/events/shop/", "/registry/pods/shop/", "/registry/replicasets/shop/"}
# More than one batch of writes.
CONFIGMAP_COUNT = 150


def kelson(plane: Plane, *args: str) -> str:
    command = [os.environ["KELSON"], *args, f"--endpoints=127.0.0.1:{plane.members['store'][0]}"]
    return subprocess.check_output(command, env={"HOME": os.path.abspath(plane.folder)}, text=True)


def cached(plane: Plane, path: str) -> dict[str, object]:
    """Lists a collection from the API server's watch cache, by UID."""
    items = plane.api.get(f"{path}?resourceVersion=0")["items"]
    return {one["metadata"]["uid"]: (one["metadata"]["name"], one.get("data"), one.get("spec")) for one in items}


def populate(plane: Plane) -> None:
    plane.api.create(NAMESPACES, {"metadata": {"name": "shop"}})
    plane.api.create(SECRETS, {"metadata": {"name": "token"}, "stringData": {"token": "1"}})
    for number in range(CONFIGMAP_COUNT):
        plane.api.create(CONFIGMAPS, {"metadata": {"name": f"c{number}"}, "data": {"number": str(number)}})
    labels = {"app": "web"}
    template = {"metadata": {"labels": labels}, "spec": {"containers": [{"name": "web", "image": "web"}]}}
    spec = {"replicas": 2, "selector": {"matchLabels": labels}, "template": template}
    plane.api.create(DEPLOYMENTS, {"metadata": {"name": "web"}, "spec": spec})
    wait_for("two Pods", lambda: len(cached(plane, PODS)) == 2)
    wait_for("the root CA's ConfigMap", lambda: len(cached(plane, CONFIGMAPS)) == CONFIGMAP_COUNT + 1)


def undo_prefix(plane: Plane, prefix: str, revision: str) -> None:
    kelson(plane, "undo", "--prefix", prefix, "--to", revision)
    print(prefix, kelson(plane, "undo", "--prefix", prefix, "--to", revision, "--apply").splitlines()[-1])


def undo(plane: Plane, revision: str) -> None:
    """Follows the steps in the manual."""
    changes = map(json.loads, kelson(plane, "diff", "--prefix=/registry/", revision, "-w=json").splitlines())
    deleted = [base64.b64decode(change["key"]).decode() for change in changes if change["type"] == "deleted"]
    prefixes = {key.partition("/shop/")[0] + "/shop/" for key in deleted if "/shop/" in key}
    undo_prefix(plane, "/registry/namespaces/shop", revision)
    # If these appeared between a plan and its application, they would be conflicts.
    wait_for("the namespace's default objects", lambda: cached(plane, CONFIGMAPS) and cached(plane, ACCOUNTS))
    for prefix in sorted(prefixes - GENERATED):
        undo_prefix(plane, prefix, revision)


def run(plane: Plane) -> None:
    plane.more_flags = {"etcd-compaction-interval": "0"}
    plane.start_store()
    plane.start_apiserver()
    plane.wait_ready()
    plane.start_controllers()
    populate(plane)
    before = [cached(plane, path) for path in COLLECTIONS]
    watch = Watch(plane.api, CONFIGMAPS, plane.api.get(CONFIGMAPS)["metadata"]["resourceVersion"])
    revision = str(int(plane.api.delete(f"{NAMESPACES}/shop")["metadata"]["resourceVersion"]) - 1)
    wait_for("the deletion", lambda: len(cached(plane, NAMESPACES)) < len(before[0]) and not cached(plane, CONFIGMAPS))
    later = plane.api.create(f"{NAMESPACES}/default/configmaps", {"metadata": {"name": "later"}})

    undo(plane, revision)
    wait_for("the restored objects", lambda: [cached(plane, path) for path in COLLECTIONS] == before)
    print("ok the watch caches have the objects, with their UIDs and contents")
    wait_for("the watch's events", lambda: len(watch.added) == CONFIGMAP_COUNT + 1 and not watch.deleted)
    equal((watch.broken, watch.restarts), ([], 0), "errors and restarts of the watch:")
    watch.stop()
    print("ok an open watch sees every ConfigMap return")
    equal(plane.api.get(f"{NAMESPACES}/default/configmaps/later"), later)
    print("ok a write after the deletion is unchanged")
    plane.api.patch(f"{DEPLOYMENTS}/web", {"spec": {"replicas": 3}})
    wait_for("three Pods", lambda: len(cached(plane, PODS)) == 3)
    equal(plane.ended(), {}, "processes that exited:")
    print("ok the restored Deployment scales, and no component has restarted")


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
