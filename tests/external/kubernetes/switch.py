"""Two API servers move from three etcd members to three kelson members and back, through `kelson migrate`, with mutual
TLS, compactions and expiring leases. Started by `run.sh switch`; the commands are those of docs/src/migrate.md."""

import argparse
import base64
import contextlib
import os
import re
import signal
import ssl
import subprocess
import sys
import tempfile
import threading
import time
import urllib.request
from pathlib import Path
from typing import Any

sys.path.append(str(Path(__file__).resolve().parents[2] / "support"))
from api import Refused, Watch
from launcher import ErrorResponse, Member, free_port, free_url
from plane import Plane
from scenario import NO_ANSWER, config_map, equal, namespace_path, wait_for

KELSON = os.environ["KELSON"]
CONFIG_MAPS = namespace_path("default", "configmaps")
EVENTS = namespace_path("default", "events")
FILLER_BYTES = 12_500
FILLERS_PER_MEGABYTE = 80


def run(*command: str) -> str:
    done = subprocess.run(command, check=False, capture_output=True, text=True)
    equal(done.returncode, 0, f"{' '.join(command[:3])}: {done.stderr[-2000:]}")
    return done.stdout


class Certificates:
    """A CA, and one certificate for servers and clients. It has a common name, as kubeadm's do."""

    def __init__(self, plane: Plane) -> None:
        self.ca: str = plane.path("ca.crt")
        self.cert: str = plane.path("leaf.crt")
        self.key: str = plane.path("leaf.key")
        ca_key = plane.path("ca.key")
        request = ["openssl", "req", "-x509", "-newkey", "rsa:2048", "-nodes"]
        run(*request, "-subj", "/CN=ca", "-keyout", ca_key, "-out", self.ca, "-addext", "keyUsage=keyCertSign")
        request += ["-CA", self.ca, "-CAkey", ca_key, "-addext", "basicConstraints=CA:FALSE"]
        request += ["-addext", "subjectAltName=IP:127.0.0.1", "-subj", "/CN=kube-apiserver-etcd-client"]
        run(*request, "-keyout", self.key, "-out", self.cert)
        self.client_flags = [f"--cacert={self.ca}", f"--cert={self.cert}", f"--key={self.key}"]
        self.context = ssl.create_default_context(cafile=self.ca)
        self.context.load_cert_chain(self.cert, self.key)

    def server_flags(self, prefix: str = "") -> list[str]:
        files = {"cert-file": self.cert, "key-file": self.key, "trusted-ca-file": self.ca}
        return [f"--{prefix}{flag}={path}" for flag, path in files.items()]


class Store:
    """Three members of etcd or kelson. They send no progress notification during a run."""

    def __init__(self, plane: Plane, tls: Certificates, program: str, snapshot: str | None = None) -> None:
        self.tls = tls
        binary = os.environ[program.upper()]
        flags = [f"--quota-backend-bytes={8 << 30}", "--client-cert-auth", "--peer-client-cert-auth"]
        flags += [*tls.server_flags(), *tls.server_flags("peer-")]
        self.members = [
            Member(binary, Path(data), flags, client_url=free_url("https"), peer_url=free_url("https"), tls=tls.context)
            for data in (plane.path(f"{program}-{number}") for number in range(3))
        ]
        self.endpoints = ",".join(member.client_url for member in self.members)
        for member in self.members:
            member.initial_cluster = self.members
            if snapshot:
                run(KELSON, "snapshot", "restore", snapshot, "--replica", *member.identity_flags())
            plane.running[member.name] = member.launch()
        wait_for(program, lambda: self.call("range", {"key": "AA=="}))

    def call(self, method: str, body: dict[str, Any]) -> Any:
        return self.members[0].call(f"kv/{method}", 60, **body)

    def fill(self, megabytes: int) -> None:
        """Writes incompressible values outside the API servers' prefix."""

        def put(number: int) -> dict[str, Any]:
            fields = {"key": f"/filler/{number:09}".encode(), "value": os.urandom(FILLER_BYTES)}
            return {"requestPut": {name: base64.b64encode(data).decode() for name, data in fields.items()}}

        for first in range(0, megabytes * FILLERS_PER_MEGABYTE, FILLERS_PER_MEGABYTE):
            self.call("txn", {"success": [put(first + number) for number in range(FILLERS_PER_MEGABYTE)]})

    def is_writable(self) -> bool:
        command = [KELSON, "ctl", f"--endpoints={self.endpoints}", *self.tls.client_flags, "put", "/direct", "1"]
        return subprocess.run(command, check=False, capture_output=True).returncode == 0


class Observer:
    """Records the events of one collection. Unlike an informer, it never lists again."""

    def __init__(self, plane: Plane, path: str) -> None:
        self.path = path
        self.added: list[int] = []
        self.deletions = 0
        self.watch = Watch(plane.api, path, plane.api.get(path)["metadata"]["resourceVersion"], self.record)

    def record(self, kind: str, item: dict[str, Any]) -> None:
        if kind == "ADDED" and item["metadata"]["name"].startswith("load-"):
            self.added.append(int(item["metadata"]["resourceVersion"]))
        self.deletions += kind == "DELETED"

    def check(self, written: list[int]) -> None:
        wait_for(f"the last event of {self.path}", lambda: self.watch.broken or written[-1] in self.added)
        equal((self.watch.broken, self.watch.restarts), ([], 0), f"faults and restarts of a watch of {self.path}:")
        equal(self.added, written, f"events of {self.path}:")


class Load:
    """Creates, reads and lists ConfigMaps and Events on every API server, without retries."""

    def __init__(self, planes: list[Plane]) -> None:
        self.written: dict[str, list[int]] = {CONFIG_MAPS: [], EVENTS: []}
        self.failures: list[str] = []
        self.is_over = threading.Event()
        jobs = [(plane, path) for plane in planes for path in self.written]
        self.threads = [threading.Thread(target=self.write, args=job, daemon=True) for job in jobs]
        for thread in self.threads:
            thread.start()

    def write(self, plane: Plane, path: str) -> None:
        while not self.is_over.wait(0.1):
            name = f"load-{plane.api_port}-{time.monotonic_ns()}"
            event = {"metadata": {"name": name}, "involvedObject": {"kind": "Pod", "namespace": "default"}}
            try:
                created = plane.api.create(path, event if path == EVENTS else config_map(name))
                self.written[path].append(int(created["metadata"]["resourceVersion"]))
                listed = plane.api.get(f"{path}?fieldSelector=metadata.name={name}")["items"]
                equal(len(listed), 1, f"objects named {name}:")
            except (AssertionError, Refused, *NO_ANSWER) as error:
                self.failures.append(repr(error))

    def stop(self) -> None:
        self.is_over.set()
        for thread in self.threads:
            thread.join()


def total(planes: list[Plane], metric: str) -> float:
    for plane in planes:
        plane.api.forget_connection()  # the server closes idle ones
    lines = [line for plane in planes for line in plane.api.raw("GET", "/metrics").decode().splitlines()]
    return sum(float(line.split()[-1]) for line in lines if line.startswith(metric + "{"))


def wait_for_churn(store: Store, events: Observer) -> None:
    """Waits until a lease has expired on the active side, and the current revision is compacted there."""
    deletions = events.deletions
    current = {"key": "AA==", "revision": store.call("range", {"key": "AA=="})["header"]["revision"]}

    def is_compacted() -> bool:
        try:
            return not store.call("range", current)
        except ErrorResponse as error:
            return "compacted" in str(error)

    wait_for("a compaction and an expiry", lambda: is_compacted() and events.deletions > deletions)


def scenario(planes: list[Plane], state_dir: str, megabytes: int, hold_timeout: str) -> None:
    host = planes[0]
    tls = Certificates(host)
    etcd = Store(host, tls, "etcd")
    etcd.fill(megabytes)
    snapshot = host.path("etcd.db")
    run(KELSON, "snapshot", "save", snapshot, f"--endpoints={etcd.members[0].client_url}", *tls.client_flags)
    kelson = Store(host, tls, "kelson", snapshot)
    address = f"127.0.0.1:{free_port()}"
    migrate = [KELSON, "migrate", f"--state-dir={state_dir}"]
    flags = [f"--from={etcd.endpoints}", f"--to={kelson.endpoints}", f"--listen-addr={address}"]
    host.start("migrate", [*migrate, *flags, "--fence", "--user=root:secret", *tls.client_flags, *tls.server_flags()])
    wait_for("the proxy", lambda: urllib.request.urlopen(f"https://{address}/health", context=tls.context).read())

    for plane in planes:
        plane.more_flags = {
            "etcd-servers": f"https://{address}",
            "etcd-cafile": tls.ca,
            "etcd-certfile": tls.cert,
            "etcd-keyfile": tls.key,
            "etcd-compaction-interval": "15s",
            "event-ttl": "20s",
            "lease-reuse-duration-seconds": 1,
        }
        plane.start_apiserver()
        plane.wait_ready()
    observers = [Observer(plane, path) for plane in planes for path in (CONFIG_MAPS, EVENTS)]
    load = Load(planes)
    wait_for_churn(etcd, observers[-1])
    cache_fills = total(planes, "apiserver_watch_cache_initializations_total")
    equal(cache_fills > 0, True, "the API servers count their lists:")
    store_errors = total(planes, "etcd_request_errors_total")

    for side, active, standby in [("target", kelson, etcd), ("source", etcd, kelson)] * 2:
        summary = run(*migrate, f"--switch-to={side}", f"--hold-timeout={hold_timeout}")
        held = re.findall(r"held for (\d+) ms", summary)[0]
        equal((active.is_writable(), standby.is_writable()), (True, False), "writable sides:")
        wait_for_churn(active, observers[-1])
        print(f"ok only the {side} takes writes, after a hold of {held} ms")

    load.stop()
    equal(load.failures, [], "failed calls:")
    equal(total(planes, "etcd_request_errors_total"), store_errors, "failed calls to the store:")
    print(f"ok none of {2 * sum(map(len, load.written.values()))} calls failed")
    for observer in observers:
        observer.check(sorted(load.written[observer.path]))
    print("ok every watch got each object once, in order")
    equal(total(planes, "apiserver_watch_cache_initializations_total"), cache_fills, "lists that filled a cache:")
    print("ok no API server listed again")
    print(f"kelson migrate holds {host.resident_megabytes('migrate')} MB")


def main() -> None:
    parser = argparse.ArgumentParser()
    parser.add_argument("--megabytes", type=int, default=1000)
    parser.add_argument("--hold-timeout", default="10s")
    parser.add_argument("--keep")
    options = parser.parse_args()
    signal.signal(signal.SIGTERM, lambda *_: sys.exit(1))  # runs the cleanup below
    with tempfile.TemporaryDirectory(prefix="kelson-switch-") as scratch, contextlib.ExitStack() as cleanup:
        planes = [Plane("switch", os.path.join(options.keep or scratch, name)) for name in ("a", "b")]
        for plane in planes:
            cleanup.callback(plane.stop_all)
        # The state directory holds a Unix socket, for which the path of --keep may be too long.
        scenario(planes, os.path.join(scratch, "state"), options.megabytes, options.hold_timeout)


if __name__ == "__main__":
    main()
