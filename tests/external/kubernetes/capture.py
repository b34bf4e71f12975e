#!/usr/bin/env python3
"""Has kube-apiserver store generated applications, and saves every value that it wrote.

The script plays the controllers and kubelets. KELSON names the store's binary, and KUBE_BIN the
directory of kube-apiserver. The output has the revisions in order, each as a key and a value. Both
are preceded by their length as a little-endian u32. The sample has the same format, inside zstd.
"""

import argparse
import base64
import json
import random
import struct
import subprocess
import tempfile
import urllib.request
from collections.abc import Iterator
from pathlib import Path

import applications as generate
from api import Api
from applications import RANDOM, Json
from plane import Plane

LEASES = "/apis/coordination.k8s.io/v1/namespaces/kube-node-lease/leases"
AS_KUBELET = "?fieldManager=kubelet"
AS_CONTROLLER = "?fieldManager=kube-controller-manager"
# The number of objects of each resource in the sample, and the bounds of their sizes.
SAMPLE = {
    "pods": (96, range(6000, 20_000)),
    "leases": (48, range(400, 700)),
    "events": (360, range(500, 700)),
    "configmaps": (48, range(1000, 2000)),
}


def reference(target: Json) -> Json:
    identity = {field: target["metadata"][field] for field in ("name", "uid")}
    return identity | {"apiVersion": target["apiVersion"], "kind": target["kind"]}


def owned_by(owner: Json) -> Json:
    return {"ownerReferences": [reference(owner) | {"controller": True, "blockOwnerDeletion": True}]}


def renewal() -> Json:
    return {"renewTime": f"{generate.timestamp()[:-1]}.{RANDOM.randrange(10**6):06}Z"}


def add_node(api: Api, images: list[str]) -> tuple[str, str]:
    address = f"10.{generate.dotted(3, 255)}"
    name = f"node-{generate.digest()[:8]}-{generate.suffix(5)}"
    node = api.create("/api/v1/nodes" + AS_KUBELET, generate.node(name, address, images))
    spec = {"holderIdentity": name, "leaseDurationSeconds": 40} | renewal()
    api.create(LEASES + AS_KUBELET, {"metadata": {"name": name, "ownerReferences": [reference(node)]}, "spec": spec})
    return name, address


def deploy(api: Api, namespace: str, template: Json, replicas: int) -> Json:
    """Creates an application's objects, except for its Pods. Returns the ReplicaSet."""
    labels = template["metadata"]["labels"]
    metadata = {"name": labels["app"], "labels": labels}
    core = f"/api/v1/namespaces/{namespace}"
    apps = f"/apis/apps/v1/namespaces/{namespace}"
    api.create(f"{core}/configmaps?fieldManager=helm", {"metadata": metadata, "data": generate.configuration()})
    api.create(f"{core}/secrets?fieldManager=helm", {"metadata": metadata, "data": generate.secrets()})
    spec = {"replicas": replicas, "selector": {"matchLabels": labels}, "template": template}
    deployment = api.create(f"{apps}/deployments?fieldManager=helm", {"metadata": metadata, "spec": spec})
    labels["pod-template-hash"] = generate.suffix(10)
    metadata |= owned_by(deployment) | {"name": f"{labels['app']}-{labels['pod-template-hash']}"}
    return api.create(f"{apps}/replicasets{AS_CONTROLLER}", {"metadata": metadata, "spec": spec})


def add_pod(api: Api, replica_set: Json, node: str) -> Json:
    template = replica_set["spec"]["template"]
    metadata = template["metadata"] | owned_by(replica_set) | {"generateName": replica_set["metadata"]["name"] + "-"}
    path = f"/api/v1/namespaces/{replica_set['metadata']['namespace']}/pods{AS_CONTROLLER}"
    return api.create(path, {"metadata": metadata, "spec": template["spec"] | {"nodeName": node}})


def start_pod(api: Api, pod: Json, addresses: dict[str, str], restarts: int) -> Json:
    """Reports the Pod's status and two Events, and renews the Lease of its node."""
    name = pod["metadata"]["name"]
    namespace = pod["metadata"]["namespace"]
    node = pod["spec"]["nodeName"]
    core = f"/api/v1/namespaces/{namespace}"
    container = RANDOM.choice(pod["spec"]["containers"])
    messages = {
        "Pulled": f'Pulled image "{container["image"]}" in {RANDOM.uniform(0, 30):.3f}s',
        "Started": f"Started container {container['name']}",
    }
    for reason, message in messages.items():
        event = {
            "metadata": {"name": f"{name}.{generate.digest()[:16]}"},
            "involvedObject": reference(pod) | {"namespace": namespace},
            "reason": reason,
            "message": message,
            "source": {"component": "kubelet", "host": node},
            "firstTimestamp": generate.timestamp(),
            "lastTimestamp": generate.timestamp(),
            "count": 1,
            "type": "Normal",
        }
        api.create(f"{core}/events{AS_KUBELET}", event)
    api.patch(f"{LEASES}/{node}{AS_KUBELET}", {"spec": renewal()})
    status = generate.pod_status(pod, addresses[node], restarts)
    return api.patch(f"{core}/pods/{name}/status{AS_KUBELET}", {"status": status})


def populate(api: Api, count: int) -> None:
    namespaces = [generate.words(2) for _ in range(count // 8 + 1)]
    for name in namespaces:
        api.create("/api/v1/namespaces", {"metadata": {"name": name}})
        api.create(f"/api/v1/namespaces/{name}/serviceaccounts", {"metadata": {"name": "default"}})
    templates = [generate.pod_template(generate.words(2)) for _ in range(count)]
    images = [one["image"] for template in templates for one in template["spec"]["containers"]]
    addresses = dict(add_node(api, images) for _ in range(count // 2 + 1))
    owners = []
    for template in templates:
        replicas = RANDOM.choice([1, 2, 2, 3, 3, 4, 8, 17])
        owners += [deploy(api, RANDOM.choice(namespaces), template, replicas)] * replicas
    # The replicas of an application are not neighbours in the history of a long-running cluster.
    RANDOM.shuffle(owners)
    pods = []
    for batch in range(0, len(owners), 50):
        pending = [add_pod(api, owner, RANDOM.choice(list(addresses))) for owner in owners[batch : batch + 50]]
        pods += [start_pod(api, pod, addresses, 0) for pod in pending]
    for pod in RANDOM.sample(pods, len(pods) // 8):
        start_pod(api, pod, addresses, 1)


def history(url: str) -> Iterator[tuple[bytes, bytes]]:
    request = json.dumps({"create_request": {"key": "AA==", "range_end": "AA==", "start_revision": 1}})
    with urllib.request.urlopen(f"{url}/v3/watch", request.encode(), timeout=60) as stream:
        last = int(json.loads(stream.readline())["result"]["header"]["revision"])
        for line in stream:
            for event in json.loads(line)["result"].get("events", []):
                if "value" in event["kv"]:
                    yield base64.b64decode(event["kv"]["key"]), base64.b64decode(event["kv"]["value"])
                if int(event["kv"]["mod_revision"]) >= last:
                    return
    raise RuntimeError(f"the watch ended before revision {last}")


def encode(records: list[tuple[bytes, bytes]]) -> bytes:
    return b"".join(struct.pack("<I", len(field)) + field for record in records for field in record)


def write_sample(records: list[tuple[bytes, bytes]], path: Path) -> None:
    chosen = []
    for resource, (count, sizes) in SAMPLE.items():
        # The replicas of an application differ only in the last part of their names. One is enough.
        candidates = {
            key.rsplit(b"-", 1)[0]: (key, value)
            for key, value in dict(records).items()
            if key.startswith(f"/registry/{resource}/".encode()) and b"/kube-system/" not in key and len(value) in sizes
        }
        chosen += random.Random(1).sample(list(candidates.values()), min(count, len(candidates)))
    path.write_bytes(subprocess.check_output(["zstd", "-19"], input=encode(chosen)))


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("output", type=Path)
    parser.add_argument("--applications", type=int, default=360, help="each has five Pods on average (360)")
    parser.add_argument("--sample", type=Path, help="also write the load generator's sample, with zstd(1)")
    options = parser.parse_args()
    with tempfile.TemporaryDirectory() as directory:
        plane = Plane("kelson", directory)
        plane.more_flags = {"etcd-compaction-interval": "0", "event-ttl": "24h", "watch-cache": "false"}
        try:
            plane.start_store()
            plane.start_apiserver()
            plane.wait_ready()
            populate(plane.api, options.applications)
            records = list(history(plane.members["store"].client_url))
        finally:
            plane.stop_all()
    options.output.write_bytes(encode(records))
    if options.sample:
        write_sample(records, options.sample)


if __name__ == "__main__":
    main()
