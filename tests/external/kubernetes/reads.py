"""Times consistent reads and a rollout through an API server on three members. Started by `run.sh reads`."""

import argparse
import base64
import concurrent.futures
import contextlib
import http.client
import itertools
import json
import os
import random
import signal
import statistics
import sys
import tempfile
import threading
import time

from api import Watch
from kubelet import Kubelet
from memory import start
from plane import Plane
from scenario import WAIT_SECONDS, equal, wait_for

NAMESPACE = "/api/v1/namespaces/default"
DEPLOYMENTS = "/apis/apps/v1/namespaces/default/deployments"
READS = {"Consistent list": f"{NAMESPACE}/services", "Consistent GET": f"{NAMESPACE}/services/kubernetes"}
UNRELATED_PUT_SECONDS = 0.005
UPDATES_PER_SECOND, LISTS_PER_SECOND = 50, 10
PODS = 20


@contextlib.contextmanager
def repeating(action, seconds):
    """Calls `action` at this interval while the block runs, and raises its error afterwards."""
    done = threading.Event()

    def repeat():
        due = time.monotonic()
        while not done.wait(max(0, due - time.monotonic())):
            action()
            due += seconds

    with concurrent.futures.ThreadPoolExecutor(1) as pool:
        running = pool.submit(repeat)
        try:
            yield
        finally:
            done.set()
        running.result()


def unrelated_puts(plane):
    """Advances the store's revision, as the writes to other resources do in a busy cluster."""
    connection = http.client.HTTPConnection(plane.members["store"].endpoint)
    body = json.dumps({"key": base64.b64encode(b"unrelated").decode()})

    def put():
        connection.request("POST", "/v3/kv/put", body)
        response = connection.getresponse()
        response.read()
        equal(response.status, 200, "an unrelated put:")

    return repeating(put, UNRELATED_PUT_SECONDS)


def median_ms(plane, path, gap, seconds):
    times, end = [], time.monotonic() + seconds
    while time.monotonic() < end:
        time.sleep(gap())
        started = time.monotonic()
        plane.api.raw("GET", path)
        times.append(time.monotonic() - started)
    return 1000 * statistics.median(times)


def rollout_seconds(plane, name):
    """Creates a Deployment, and returns the time in which a new image replaces all its Pods."""
    path, latest = f"{DEPLOYMENTS}/{name}", {}

    def is_rolled_out(generation):
        status = latest.get("status", {})
        counts = {status.get(field) for field in ("replicas", "updatedReplicas", "availableReplicas")}
        return status.get("observedGeneration") == generation and counts == {PODS}

    def template(image):
        return {"metadata": {"labels": {"app": name}}, "spec": {"containers": [{"name": "web", "image": image}]}}

    spec = {"replicas": PODS, "selector": {"matchLabels": {"app": name}}, "template": template("web:1")}
    created = plane.api.create(DEPLOYMENTS, {"metadata": {"name": name}, "spec": spec})
    watch = Watch(plane.api, DEPLOYMENTS, created["metadata"]["resourceVersion"], lambda _, found: latest.update(found))
    wait_for("the first Pods", lambda: is_rolled_out(1))
    started = time.monotonic()
    plane.api.patch(path, {"spec": {"template": template("web:2")}})
    while not is_rolled_out(2):
        equal(time.monotonic() - started < WAIT_SECONDS, True, "the rollout ends:")
        time.sleep(0.01)
    watch.stop()
    return time.monotonic() - started


def watch_messages(plane):
    lines = (line for member in plane.members for line in plane.ask_store("/metrics", member).splitlines())
    sent = (line for line in lines if line.startswith("grpc_server_msg_sent_total") and 'method="Watch"' in line)
    return sum(float(line.split()[-1]) for line in sent)


def cpu_seconds(plane):
    return sum(map(plane.cpu_seconds, ["kube-apiserver", *plane.members]))


def increase(planes, counter, seconds):
    before = [counter(plane) for plane in planes]
    time.sleep(seconds)
    return [counter(plane) - start for plane, start in zip(planes, before, strict=True)]


@contextlib.contextmanager
def steady_load(plane):
    """Updates a ConfigMap, and lists a quiet resource often enough to keep its notifications going."""
    plane.api.create(f"{NAMESPACE}/configmaps", {"metadata": {"name": "busy"}})
    numbers = itertools.count()

    def update():
        plane.api.patch(f"{NAMESPACE}/configmaps/busy", {"data": {"number": str(next(numbers))}})

    with (
        repeating(update, 1 / UPDATES_PER_SECOND),
        repeating(lambda: plane.api.raw("GET", READS["Consistent list"]), 1 / LISTS_PER_SECOND),
    ):
        yield


def measure(planes, seconds):
    """Yields the name of each row, and its value for each plane."""
    yield "Watch messages while idle", increase(planes, watch_messages, 2 * seconds)
    for name, path in READS.items():
        for when in ("20 ms apart", "at random times"):
            values = []
            for plane in planes:
                rng = random.Random(1)
                gap = (lambda: 0.02) if when == "20 ms apart" else (lambda rng=rng: rng.expovariate(10))
                with unrelated_puts(plane):
                    values.append(median_ms(plane, path, gap, seconds))
            yield f"{name}, {when}, ms", values
    # All planes at once, so that a noisy host slows them alike.
    with contextlib.ExitStack() as loads:
        for plane in planes:
            loads.enter_context(steady_load(plane))
        used = increase(planes, cpu_seconds, 4 * seconds)
    yield "CPU of API server and store under load, %", [100 * cpu / (4 * seconds) for cpu in used]
    rounds = []
    with contextlib.ExitStack() as kubelets:
        for plane in planes:
            kubelets.callback(Kubelet(plane.api).stop)
        for number in range(3):
            rounds.append([rollout_seconds(plane, f"web-{number}") for plane in planes])
    yield f"Rollout of {PODS} Pods, s", [statistics.median(times) for times in zip(*rounds, strict=True)]


def main():
    parser = argparse.ArgumentParser()
    parser.add_argument("--seconds", type=float, default=10)
    parser.add_argument("--before", help="another kelson binary to compare with")
    parser.add_argument("--keep")
    options = parser.parse_args()
    signal.signal(signal.SIGTERM, lambda *_: sys.exit(1))  # Unwinding stops the processes.
    stores = ["etcd", "kelson"]
    if options.before:
        os.environ["BEFORE"] = options.before
        stores.append("before")
    with tempfile.TemporaryDirectory(prefix="kelson-kubernetes-") as scratch, contextlib.ExitStack() as running:
        planes = [Plane(store, os.path.join(options.keep or scratch, store), members=3) for store in stores]
        for plane in planes:
            running.callback(plane.stop_all)
            start(plane)
        print(f"{'':44}" + "".join(f"{store:>10}" for store in stores))
        for name, values in measure(planes, options.seconds):
            print(f"{name:44}" + "".join(f"{value:10.2f}" for value in values))
        for plane in planes:
            equal(plane.ended(), {}, "processes that ended:")


if __name__ == "__main__":
    main()
