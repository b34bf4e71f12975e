"""A model of the load that Kubernetes puts on three members per node, for `scaling` and `soak`.

Each of three API servers uses one member and has a third of the objects and requests. Three watchers
receive every change of a node or Pod with its previous value, as the API servers' caches would.
Watched objects are written by puts where Kubernetes uses transactions, and only Events are deleted.
"""

import contextlib
import itertools
import json
import subprocess
import time
from collections.abc import Iterator
from statistics import median

from .. import host
from ..cluster import Member, form
from ..results import MEMORY, Samples
from ..trial import Report, Trial

CPU_SHARE, EVENT_DELAY = "CPU, % of one core", "Event delay, ms"
API_SERVERS = 3
WARM_UP_SECONDS = 1
PERIODS = 12
# Every client of the guarded updates needs a key of its own.
KEYS_MIN = 8
WATCHED = f"watch-fan-out --watchers {API_SERVERS} --streams {API_SERVERS} --prev-kv"
# Objects per node, and bytes per object.
RESOURCES = {"leases": (1, 500), "minions": (1, 4096), "pods": (10, 2048), "configmaps": (1, 1024), "events": (0, 512)}
# The workload, the resource, and the seconds between two operations per node.
STREAMS = {
    "Node leases": (f"{WATCHED} --clients 64", "leases", 10),
    "Node status": (f"{WATCHED} --clients 8", "minions", 300),
    "Pod changes": (f"{WATCHED} --clients 64", "pods", 20),
    "Pod lists": ("page-next", "pods", 1000),
    "Guarded updates": (f"kubernetes --clients {KEYS_MIN}", "configmaps", 100),
    "Events": ("lease-life --clients 8", "events", 500),
}


def objects(resource: str, nodes: int, api_server: int) -> str:
    per_node, value_bytes = RESOURCES[resource]
    keys = max(per_node * nodes // API_SERVERS, KEYS_MIN)
    return f"--prefix /registry/{resource}/{api_server}/ --keys {keys} --value-bytes {value_bytes}"


def fill(trial: Trial, member: Member, nodes: int, seeds: Iterator[int]) -> None:
    """Creates the objects. Distinct `seeds` keep the generators from writing the same values."""
    for resource in RESOURCES:
        for index in range(API_SERVERS):
            trial.load(member, f"fill --clients 2 {objects(resource, nodes, index)} --seed {next(seeds)}")


@contextlib.contextmanager
def running(
    trial: Trial, members: list[Member], nodes: int, seconds: float, seeds: Iterator[int]
) -> Iterator[list[tuple[str, subprocess.Popen[bytes]]]]:
    """Starts the load. After the warm-up, yields each generator with the name of its stream."""
    with contextlib.ExitStack() as cleanup:
        generators = []
        for stream, (workload, resource, interval) in STREAMS.items():
            for index, member in enumerate(members):
                arguments = (
                    f"{workload} {objects(resource, nodes, index)} --conns 1 --watch-conns 1 --seed {next(seeds)} "
                    f"--rate {nodes / interval / API_SERVERS} --seconds {seconds} --warm-up {WARM_UP_SECONDS}"
                )
                generators.append((stream, cleanup.enter_context(trial.generator(member, arguments))))
        time.sleep(WARM_UP_SECONDS)
        yield generators


def event_delays_ms(reports: list[tuple[str, Report]], name: str) -> tuple[float, float]:
    """Returns the median of the API servers' medians for one stream, and their largest p99."""
    delays = [report["deliveries"]["latency"] for stream, report in reports if stream == name]
    return median(delay["p50"] for delay in delays) / 1000, max(delay["p99"] for delay in delays) / 1000


def fixed_rate(trial: Trial, nodes: int) -> Samples:
    nodes, seconds, seeds = trial.scaled(nodes), PERIODS * trial.options.seconds, itertools.count()
    if not trial.wants(row := f"Kubernetes load of {nodes:,} nodes"):
        return
    with trial.members(API_SERVERS) as members:
        leader, _, _ = form(members)
        fill(trial, leader, nodes, seeds)
        trial.settle(2)
        pids = [member.pid for member in members]
        with running(trial, members, nodes, seconds, seeds) as generators, trial.profiled(row, members):
            before = host.cpu_seconds(*pids)
            reports = [(stream, json.loads(host.output(process))) for stream, process in generators]
            # Dividing by the scheduled time charges a server that falls behind for all of the work.
            share = (host.cpu_seconds(*pids) - before) / seconds
        yield CPU_SHARE, row, 100 * share
        for name in ("Node leases", "Pod changes"):
            p50, p99 = event_delays_ms(reports, name)
            yield EVENT_DELAY, f"{name} of {nodes:,} nodes, median", p50
            yield EVENT_DELAY, f"{name} of {nodes:,} nodes, p99", p99
        yield MEMORY, f"{row}, largest member", max(map(host.memory_mb, pids))
