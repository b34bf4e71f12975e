"""Fills the store under a running control plane, first with history and then with Pods. Started by `run.sh full`."""

import argparse
import base64
import datetime
import itertools
import json
import os
import signal
import subprocess
import sys
import tempfile
import time

from api import Refused
from memory import LEASES, NODES, start
from plane import Plane, free_port
from reads import repeating
from scenario import config_map, equal, namespace_path, wait_for

NODE_LEASES = "/apis/coordination.k8s.io/v1/namespaces/kube-node-lease/leases"
LEADERS = ("kube-controller-manager", "kube-scheduler")
# Longer than the leaders' renewal deadline and the nodes' grace period.
FULL_SECONDS = 25


def start_second_manager(plane):
    """Replaces the controller manager with two that watch the nodes' heartbeats."""
    plane.stop("kube-controller-manager")
    for name in ("kube-controller-manager", "second-manager"):
        flags = {
            "kubeconfig": plane.path("kubeconfig"),
            "bind-address": "127.0.0.1",
            "secure-port": free_port(),
            "kube-api-qps": 500,
            "node-monitor-grace-period": "20s",
        }
        program = os.path.join(os.environ["KUBE_BIN"], "kube-controller-manager")
        plane.start(name, [program, *(f"--{flag}={value}" for flag, value in flags.items())])


def renew_nodes(plane):
    now = datetime.datetime.now(datetime.UTC).strftime("%Y-%m-%dT%H:%M:%S.%fZ")
    for number in range(NODES):
        plane.api.patch(f"{NODE_LEASES}/node-{number}", {"spec": {"renewTime": now}})


def leaders(plane):
    return [plane.api.get(f"{LEASES}/{name}")["spec"]["holderIdentity"] for name in LEADERS]


def noise(size):
    return base64.b64encode(os.urandom(size * 3 // 4)).decode()


def pod(name, size):
    """No node matches, so that the Pod needs no kubelet."""
    spec = {"containers": [{"name": "a", "image": "a"}], "nodeSelector": {"absent": "label"}}
    return {"metadata": {"name": name, "annotations": {"text": noise(size)}}, "spec": spec}


def is_refused(action):
    try:
        action()
    except Refused as refused:
        if "database space exceeded" not in str(refused):
            raise
        return True
    return False


def flood(action):
    """Calls `action` until the store refuses it, and goes on trying for a while."""
    numbers = itertools.count()
    while not is_refused(lambda: action(next(numbers))):
        pass
    end = time.monotonic() + FULL_SECONDS
    while time.monotonic() < end:
        is_refused(lambda: action(next(numbers)))
        time.sleep(0.1)


def first_cause(plane):
    command = [os.environ["KELSON"], "usage", plane.members["store"].endpoint, "-w", "json"]
    row = json.loads(subprocess.run(command, check=True, capture_output=True).stdout)["rows"][0]
    return base64.b64decode(row["key"]).decode(), row["manager"]


def delete_namespace(plane, name):
    path = "/api/v1/namespaces"
    plane.api.delete(f"{path}/{name}")
    wait_for(f"the end of {name}", lambda: all(it["metadata"]["name"] != name for it in plane.api.items(path)))


def wait_for_writes(plane, name):
    wait_for("a new object", lambda: plane.api.create(namespace_path("default", "configmaps"), config_map(name)))


def run(plane, quota):
    api, maps = plane.api, namespace_path("default", "configmaps")
    for name in ("doomed", "leak"):
        api.create("/api/v1/namespaces", {"metadata": {"name": name}})
        wait_for("a service account", lambda name=name: api.create(namespace_path(name, "pods"), pod("first", 5000)))
    api.create(maps, config_map("hot"))
    before = leaders(plane)

    flood(lambda _: api.patch(f"{maps}/hot?fieldManager=looper", {"data": {"text": noise(500_000)}}))
    equal(first_cause(plane), ("/registry/configmaps/default/hot", "looper"), "the cause:")
    delete_namespace(plane, "doomed")
    wait_for_writes(plane, "after-history")
    print("ok a flood of history is named and refused, a namespace is deleted, and writes resume")

    flood(lambda number: api.create(namespace_path("leak", "pods"), pod(f"p{number}", quota // 300)))
    equal(first_cause(plane)[0], "/registry/pods/leak/", "the cause:")
    delete_namespace(plane, "leak")
    wait_for_writes(plane, "after-pods")
    print("ok a flood of Pods is named and refused, all are deleted, and writes resume")

    equal((leaders(plane), plane.ended()), (before, {}), "the leaders and the processes that ended:")
    equal([node["spec"].get("taints") for node in api.items("/api/v1/nodes")], [None] * NODES, "the nodes' taints:")
    print("ok no leader has changed, and every node is ready")


def main():
    parser = argparse.ArgumentParser()
    parser.add_argument("--megabytes", type=int, default=16)
    parser.add_argument("--keep")
    options = parser.parse_args()
    signal.signal(signal.SIGTERM, lambda *_: sys.exit(1))  # Unwinding stops the processes.
    with tempfile.TemporaryDirectory(prefix="kelson-kubernetes-") as scratch:
        plane = Plane("kelson", options.keep or scratch, members=3)
        plane.store_flags = {"quota-backend-bytes": options.megabytes << 20}
        plane.more_flags = {"etcd-compaction-interval": "45s"}
        try:
            start(plane)
            for number in range(NODES):
                plane.api.create(NODE_LEASES, {"metadata": {"name": f"node-{number}"}, "spec": {}})
            with repeating(lambda: renew_nodes(plane), 2):
                first = leaders(plane)[0]
                start_second_manager(plane)
                wait_for("a new leader", lambda: leaders(plane)[0] not in ("", first))
                run(plane, options.megabytes << 20)
        finally:
            plane.stop_all()


if __name__ == "__main__":
    main()
