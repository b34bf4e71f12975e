"""The load of three API servers on three members with mutual TLS, with captured objects."""

import json
import time
from statistics import mean

from .. import host, tls
from ..cluster import Member, form
from ..results import ANONYMOUS, CPU_TIME, DISK, MEMORY, P50, P99, TIME, Samples
from ..trial import Trial
from .kubernetes import CPU_SHARE
from .pods import FILL

OBJECTS = {"pods": 20_000, "leases": 1000}
WRITES_PER_SECOND = (50, 500)
VALUES = {"plain": "", "encrypted": "--encrypted"}
CLIENTS = 48
PERIODS = 3
WARM_UP_SECONDS = 1
# The page size with which an API server fills its watch cache.
PAGE_KEYS = 10_000


def list_pods(trial: Trial, members: list[Member], row: str, pods: int) -> Samples:
    """Lists the Pods once on each member, and yields the means."""
    pids = [member.pid for member in members]
    arguments = f"list --prefix /registry/pods/ --keys {pods} --limit {PAGE_KEYS}"
    with trial.profiled(row, members):
        before = host.cpu_seconds(*pids)
        seconds = [trial.once(member, arguments) for member in members]
        cpu_seconds = host.cpu_seconds(*pids) - before
    yield TIME, row, mean(seconds)
    yield CPU_TIME, row, 1000 * cpu_seconds / len(members)


def updates(trial: Trial, members: list[Member], row: str, rate: int, values: str) -> Samples:
    seconds = PERIODS * trial.options.seconds
    arguments = [
        f"control-plane --prefix /registry/ {values} --clients {CLIENTS} --conns {len(members)} --prev-kv",
        f"--rate {rate} --poisson --seconds {seconds} --warm-up {WARM_UP_SECONDS} --seed {rate}",
        *(f"--endpoint={member.endpoint}" for member in members[1:]),
        *(f"--pid {member.pid}" for member in members),
    ]
    initial = members[0].revision()
    with trial.profiled(row, members), trial.generator(members[0], " ".join(arguments)) as generator:
        # The generator's preparation takes an unknown time.
        members[0].wait(lambda: generator.poll() is not None or members[0].revision() > initial)
        time.sleep(WARM_UP_SECONDS + seconds / 3)
        revision = members[0].revision()
        # The watchers of all members must have passed the revision.
        time.sleep(seconds / 6)
        members[0].call("kv/compaction", revision=revision)
        report = json.loads(host.output(generator))
    # The scheduled rate charges a server that falls behind for all of the work.
    yield CPU_SHARE, row, 100 * rate * report["server"]["cpu_per_operation"] / 1e6
    latencies = {"update": report["latency"], "get": report["gets"], "event": report["deliveries"]["latency"]}
    for name, latency in latencies.items():
        yield P50, f"{row}, {name}", latency["p50"] / 1000
        yield P99, f"{row}, {name}", latency["p99"] / 1000
    yield MEMORY, row, max(host.memory_mb(member.pid) for member in members)
    yield ANONYMOUS, row, max(host.memory_mb(member.pid, "RssAnon") for member in members)
    yield DISK, row, max(host.disk_mb(member.data) for member in members)


def api_servers(trial: Trial) -> Samples:
    counts = {resource: max(trial.scaled(count), CLIENTS) for resource, count in OBJECTS.items()}
    for name, values in VALUES.items():
        # etcd's first list is its slowest.
        lists = [f"{which} list of {counts['pods']:,} Pods, {name}" for which in ("First", "Repeated")]
        rates = {f"Kubernetes, {rate} writes a second, {name}": rate for rate in WRITES_PER_SECOND}
        if not any(map(trial.wants, [*rates, *lists])):
            continue
        with trial.members(3) as members:
            tls.secure_peers(members, trial.directory)
            tls.secure_clients(members, trial.directory)
            leader, _, _ = form(members)
            for resource, count in counts.items():
                trial.fill(leader, count, f"--prefix /registry/{resource}/ --objects {resource} {values} {FILL}")
            trial.settle()
            for row in filter(trial.wants, rates):
                yield from updates(trial, members, row, rates[row], values)
            # The lists come last, so that their garbage does not count towards the other rows.
            if any(map(trial.wants, lists)):
                for row in lists:
                    yield from list_pods(trial, members, row, counts["pods"])
