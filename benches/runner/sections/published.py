"""Two loads that others have published for etcd, on three members."""

import contextlib
import json
import time
from collections.abc import Callable

from .. import host
from ..cluster import Member, form
from ..results import ANONYMOUS, MEMORY, Samples
from ..trial import Trial
from .kubernetes import CPU_SHARE
from .large import TIMEOUT_SECONDS
from .latency import quantiles
from .pods import FILL

PODS, POD_PUTS_PER_SECOND = 150_000, 1000
COMPACTIONS = 2
# 90 s with the default period.
PERIODS_PER_COMPACTION = 45
NODES_PERIODS = 15
# The objects, the writes per second and the values of each resource of 5,000 nodes. The first is timed.
STEADY_NODES = {
    "leases": (5000, 485, "--value-bytes 870 --pod-like"),
    "minions": (5000, 20, "--value-bytes 55000 --pod-like"),
    "pods": (5000, 8, "--objects pods"),
    "events": (5000, 5, "--objects events"),
}


def run(
    trial: Trial, row: str, loads: list[tuple[int, int, str]], seconds: float, meanwhile: Callable[[Member], None]
) -> Samples:
    """Fills each load's keys, and then updates them at its rate, with one watcher."""
    if not trial.wants(row):
        return
    with trial.members(3) as members, contextlib.ExitStack() as cleanup:
        leader, _, _ = form(members)
        leader.timeout_seconds = TIMEOUT_SECONDS
        for keys, _, values in loads:
            trial.fill(leader, trial.scaled(keys), f"{values} {FILL}")
        trial.settle()
        pids = [member.pid for member in members]
        before = host.cpu_seconds(*pids)
        common = f"churn --poisson --seconds {seconds} --warm-up 0 --seed 2"
        arguments = [f"{common} --keys {trial.scaled(keys)} --rate {rate} {values}" for keys, rate, values in loads]
        generators = [cleanup.enter_context(trial.generator(leader, one)) for one in arguments]
        meanwhile(leader)
        reports = [json.loads(host.output(generator)) for generator in generators]
        # Dividing by the scheduled time charges a server that falls behind for all of the work.
        yield CPU_SHARE, row, 100 * (host.cpu_seconds(*pids) - before) / seconds
        yield from quantiles(row, reports[0])
        yield MEMORY, row, max(map(host.memory_mb, pids))
        yield ANONYMOUS, row, max(host.memory_mb(pid, "RssAnon") for pid in pids)


def pod_puts(trial: Trial) -> Samples:
    """The shape of `request-benchmark etcd-put` in kubernetes/perf-tests, with varied Pods."""
    interval = PERIODS_PER_COMPACTION * trial.options.seconds

    def compact(leader: Member) -> None:
        began = time.monotonic()
        for index in range(COMPACTIONS):
            revision = leader.revision()
            time.sleep(max(0, began + (index + 0.5) * interval - time.monotonic()))
            leader.call("kv/compaction", revision=revision, physical=True)

    row = f"{trial.scaled(PODS):,} Pods, {POD_PUTS_PER_SECOND:,} puts a second"
    load = (PODS, POD_PUTS_PER_SECOND, "--prefix /registry/pods/ --objects pods")
    return run(trial, row, [load], COMPACTIONS * interval, compact)


def steady_nodes(trial: Trial) -> Samples:
    """The writes of 5,000 steady nodes, scaled from NVSentinel's simulation."""
    loads = [
        (keys, rate, f"--prefix /registry/{name}/ {values}") for name, (keys, rate, values) in STEADY_NODES.items()
    ]
    return run(trial, "5,000 steady nodes", loads, NODES_PERIODS * trial.options.seconds, lambda _: None)
