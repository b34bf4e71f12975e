"""A control plane with thousands of objects that change slowly, for a long time: what its store takes, and that nothing is lost.
Started by `run.sh soak`."""

import argparse
import base64
import concurrent.futures
import contextlib
import json
import os
import random
import signal
import sys
import tempfile
import time

import memory
from kubelet import Kubelet
from plane import Plane
from scenario import PANICS, THREADS, equal, namespace_path, wait_for

NAMESPACE = "soak"
# Of ten objects. Pods are scheduled and said to run, which makes Events besides.
KINDS = ["configmaps"] * 6 + ["secrets"] * 3 + ["pods"]
# One change in so many deletes an object and makes another one.
REPLACED_ONE_IN = 10
SAMPLES = 60
MARK = "soak/change"


class Soak:
    """One control plane, and what it must hold. The same things are done to each."""

    def __init__(self, plane):
        self.plane, self.api, self.random = plane, plane.api, random.Random(1)
        # For each object, by its kind and name, the number of the change that it has had last.
        self.objects = {}
        self.made = self.changes = 0
        self.samples = []

    def new(self, kind):
        name, text = f"object-{self.made:06}", base64.b64encode(self.random.randbytes(768)).decode()
        self.made += 1
        self.objects[kind, name] = self.changes
        body = {"spec": {"containers": [{"name": "web", "image": "web:1"}]}} if kind == "pods" else {"data": {"text": text}}
        return namespace_path(NAMESPACE, kind), {"metadata": {"name": name, "annotations": {MARK: str(self.changes)}}} | body

    def fill(self, count):
        self.api.create("/api/v1/namespaces", {"metadata": {"name": NAMESPACE}})
        wait_for("service account", lambda: self.api.get(namespace_path(NAMESPACE, "serviceaccounts/default")))
        with concurrent.futures.ThreadPoolExecutor(THREADS) as pool:
            list(pool.map(lambda new: self.api.create(*new), [self.new(KINDS[i % len(KINDS)]) for i in range(count)]))

    def change(self):
        self.changes += 1
        kind, name = self.random.choice(list(self.objects))
        path = f"{namespace_path(NAMESPACE, kind)}/{name}"
        if self.changes % REPLACED_ONE_IN == 0:
            self.api.delete(path, grace=0)
            del self.objects[kind, name]
            self.api.create(*self.new(kind))
        else:
            self.api.patch(path, {"metadata": {"annotations": {MARK: str(self.changes)}}})
            self.objects[kind, name] = self.changes

    def sample(self, seconds):
        equal(self.plane.ended(), {}, "processes that ended:")
        found = {"seconds": round(seconds)} | memory.measure(self.plane) | {"CPU s": self.plane.cpu_seconds("store")}
        self.samples.append(found)
        print(f"{self.plane.store} at {seconds:.0f} s: {found['resident, MB']} MB, {found['  its own, MB']} of them its own; {found['keys']} keys")

    def check_objects(self):
        found = {(kind, one["metadata"]["name"]): int(one["metadata"]["annotations"][MARK])
                 for kind in set(KINDS) for one in self.api.items(namespace_path(NAMESPACE, kind))
                 if one["metadata"]["name"].startswith("object-")}
        equal(sorted(found.items() ^ self.objects.items())[:10], [], "objects that differ:")

    def check(self):
        """Lists come from the API server's cache, so they are asked again of one that has just read everything from the store."""
        self.check_objects()
        for name in ("kube-apiserver", *self.plane.members):
            with open(self.plane.path(f"{name}.log"), errors="replace") as log:
                equal([line for line in log if any(word in line for word in PANICS)][:1], [], f"{name}:")
        self.plane.stop("kube-apiserver", signal.SIGKILL)
        self.plane.start_apiserver()
        self.plane.wait_ready()
        self.api.forget_connection()
        self.check_objects()
        print(f"ok {self.plane.store} all {len(self.objects)} objects are as {self.changes} changes have left them")


def run(soaks, seconds, rate):
    """Changes at a steady rate, with samples between."""
    changes = [(i / rate, False) for i in range(int(seconds * rate))]
    samples = [(seconds * i / SAMPLES, True) for i in range(SAMPLES + 1)]
    for soak in soaks:
        soak.api.forget_connection()  # it may have been idle for long while another plane was filled
    begun = time.monotonic()
    for due, is_sample in sorted(changes + samples):
        time.sleep(max(begun + due - time.monotonic(), 0))
        for soak in soaks:
            if is_sample:
                soak.sample(time.monotonic() - begun)
            else:
                soak.change()


def show(soak):
    """At each quarter of the time, and the largest of all samples."""
    shown = soak.samples[::SAMPLES // 4]
    print(f"\n{soak.plane.store:40}" + "".join(f"{one['seconds']:>8} s" for one in shown) + f"{'largest':>10}")
    for name in list(shown[0])[1:]:
        print(f"{name:40}" + "".join(f"{one.get(name, '-'):>10}" for one in shown) + f"{max(one.get(name, 0) for one in soak.samples):>10}")


def main():
    parser = argparse.ArgumentParser()
    parser.add_argument("--etcd", action="store_true")
    parser.add_argument("--minutes", type=float, default=60)
    parser.add_argument("--objects", type=int, default=5000)
    parser.add_argument("--rate", type=float, default=2)
    parser.add_argument("--json")
    parser.add_argument("--keep")
    options = parser.parse_args()
    signal.signal(signal.SIGTERM, lambda *_: sys.exit(1))  # so that what was started is stopped
    soaks = []
    with tempfile.TemporaryDirectory(prefix="kelson-kubernetes-") as scratch, contextlib.ExitStack() as running:
        for store in ["kelson", "etcd"] if options.etcd else ["kelson"]:
            plane = Plane(store, os.path.join(options.keep or scratch, store))
            running.callback(plane.stop_all)
            plane.more_flags["etcd-compaction-interval"] = "5m"  # Kubernetes' own
            memory.start(plane)
            running.callback(Kubelet(plane.api).stop)
            soaks.append(Soak(plane))
            soaks[-1].fill(options.objects)
        try:
            run(soaks, options.minutes * 60, options.rate)
        finally:
            for soak in (soak for soak in soaks if soak.samples):
                show(soak)
            if options.json:
                with open(options.json, "w") as file:
                    json.dump({soak.plane.store: soak.samples for soak in soaks}, file, indent=1)
        for soak in soaks:
            soak.check()


if __name__ == "__main__":
    main()
