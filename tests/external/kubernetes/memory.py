"""What the store of a small control plane takes of memory. Started by `run.sh memory`."""

import argparse
import contextlib
import json
import os
import signal
import sys
import tempfile
import time

from kubelet import node
from plane import Plane
from scenario import equal, wait_for

NODES = 3
SETTLE_SECONDS = 60
LEASES = "/apis/coordination.k8s.io/v1/namespaces/kube-system/leases"


def start(plane):
    """Returns when the controllers and the scheduler are at work."""
    plane.start_store()
    plane.start_apiserver()
    plane.wait_ready()
    plane.start_controllers()
    for i in range(NODES):
        plane.api.create("/api/v1/nodes", node(f"node-{i}"))
    wait_for("untainted nodes", lambda: not any(one["spec"].get("taints") for one in plane.api.items("/api/v1/nodes")))
    wait_for("the scheduler", lambda: plane.api.get(f"{LEASES}/kube-scheduler"))


def measure(plane):
    """Figures by their names; a MB has a million bytes."""
    with open(f"/proc/{plane.running['store'].pid}/status") as status:
        kernel = {line.split(":")[0]: int(line.split()[1]) * 1024 for line in status if line.endswith(" kB\n")}
    # Only now: whoever is asked takes memory to answer.
    metrics = dict(line.rsplit(" ", 1) for line in plane.ask_store("/metrics").splitlines() if line.startswith("etcd_debugging_mvcc_"))
    sizes = {"resident": kernel["VmRSS"], "  its own": kernel["RssAnon"], "  of files": kernel["RssFile"], "at most": kernel["VmHWM"]}
    if plane.store == "kelson":
        parts = json.loads(plane.ask_store("/debug/memory"))["parts"]
        sizes |= {f"/debug/memory: {part['part']}": part["bytes"] for part in parts}
    counts = {name: int(float(metrics[f"etcd_debugging_mvcc_{name}_total"])) for name in ("keys", "watcher")}
    return counts | {f"{name}, MB": round(size / 1e6, 1) for name, size in sizes.items()}


def main():
    parser = argparse.ArgumentParser()
    parser.add_argument("--seconds", type=float, default=SETTLE_SECONDS)
    parser.add_argument("--json")
    parser.add_argument("--keep")
    options = parser.parse_args()
    signal.signal(signal.SIGTERM, lambda *_: sys.exit(1))  # so that what was started is stopped
    figures = {}
    with tempfile.TemporaryDirectory(prefix="kelson-kubernetes-") as scratch, contextlib.ExitStack() as running:
        # One starts after the other, and they wait together.
        due = {}
        for store in ("kelson", "etcd"):
            plane = Plane(store, os.path.join(options.keep or scratch, store))
            running.callback(plane.stop_all)
            start(plane)
            due[plane] = time.monotonic() + options.seconds
        for plane, at in due.items():
            time.sleep(max(at - time.monotonic(), 0))
            equal(plane.ended(), {}, "processes that ended:")
            figures[plane.store] = measure(plane)
    if options.json:
        with open(options.json, "w") as file:
            json.dump(figures, file)
    print(f"{'':40}" + "".join(f"{store:>10}" for store in figures))
    for name in figures["kelson"]:
        print(f"{name:40}" + "".join(f"{found.get(name, '-'):>10}" for found in figures.values()))


if __name__ == "__main__":
    main()
