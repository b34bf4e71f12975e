"""CPU time, throughput and latency of single workloads."""

import base64
import os

from ..cluster import Member, form
from ..results import CPU, RATE, Samples
from ..trial import Trial
from .latency import quantiles

# The load generator's default.
KEYS = 10_000
SIZES = {1: "one member", 3: "three members"}
GETS = {"Get, 1 client": "get --clients 1", "Get, 100 clients": "get"}
PUTS = {"Put, 1 client": "put --clients 1", "Put, 100 clients": "put"}
FAN_OUT = {"Event, 1,000 watch streams": "watch-fan-out --streams 1000 --prefix /watched/"}
EXTENDED = {
    "Serializable get, 100 clients": "get --serializable",
    "Page of 500 keys": "page",
    "Page of a list at one revision": "list",
    "Count of 10,000 keys": "count",
    "Range of 10,000 keys": "range-full",
    "Put, 16 clients": "put --clients 16",
    "Put, 1,000 clients": "put --clients 1000 --conns 100",
    "Put, 1,000 per second": "put --rate 1000",
    "Compare-and-swap, 100 clients": "txn-cas",
    "Kubernetes mix, 16 clients": "kubernetes --clients 16",
    "Kubernetes mix, 128 clients": "kubernetes --clients 128",
    "Event with previous value, 1,000 watchers on 10 streams": "watch-fan-out --prev-kv --prefix /watched/",
    "Keep-alive, 16 clients": "keep-alive --clients 16",
    "Grant, put, keep-alive and revoke, 16 clients": "lease-life --clients 16 --prefix /leased/",
}


def costs(trial: Trial, row: str, members: list[Member], arguments: str) -> Samples:
    """Measures one row. In a watch workload, an operation is one event delivered to one watcher."""
    if not trial.wants(row):
        return
    report = trial.measure(row, members, arguments)
    events = report.get("deliveries")
    yield CPU, row, events["server_cpu_per_delivery"] if events else report["server"]["cpu_per_operation"]
    yield RATE, row, (events["count"] if events else report["operations"]) / report["seconds"]
    yield from quantiles(row, events or report)


def on_cluster(trial: Trial, size: int, workloads: dict[str, str], *flags: str) -> Samples:
    rows = {f"{name}, {SIZES[size]}": arguments for name, arguments in workloads.items()}
    if not any(map(trial.wants, rows)):
        return
    with trial.members(size) as stopped:
        for member in stopped:
            member.flags += flags
        members = form(stopped)
        trial.fill(members[0], KEYS)
        trial.settle()
        for row, arguments in rows.items():
            yield from costs(trial, row, members, arguments)


def spread_puts(trial: Trial) -> Samples:
    if not trial.wants(row := "Put, 100 clients spread over three members"):
        return
    with trial.members(3) as stopped:
        members = form(stopped)
        trial.fill(members[0], KEYS)
        trial.settle()
        followers = " ".join(f"--endpoint={member.endpoint}" for member in members[1:])
        yield from costs(trial, row, members, f"put --conns 9 {followers}")


def basic(trial: Trial) -> Samples:
    yield from on_cluster(trial, 1, GETS | FAN_OUT | PUTS)
    yield from on_cluster(trial, 3, GETS | PUTS)
    yield from spread_puts(trial)


def extended(trial: Trial) -> Samples:
    for size in SIZES:
        yield from on_cluster(trial, size, EXTENDED)


def encrypted(trial: Trial) -> Samples:
    if trial.server == "etcd":
        return
    key = trial.directory / "key"
    key.write_bytes(base64.b64encode(os.urandom(32)))
    yield from on_cluster(trial, 1, PUTS)
    rows = {f"{name}, encrypted": arguments for name, arguments in PUTS.items()}
    yield from on_cluster(trial, 1, rows, f"--encryption-key-file={key}")
