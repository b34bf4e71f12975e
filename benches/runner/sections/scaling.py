"""Growth of costs with the numbers of keys, watchers and Kubernetes nodes."""

from .. import host
from ..results import MEMORY, TIME, Samples
from ..trial import Trial
from . import kubernetes
from .operations import costs

KEY_WORKLOADS = {"Get": "get", "Page of 500": "page-next --clients 1", "Count": "count --clients 1", "Put": "put"}
WATCH_WORKLOADS = {"a key each": "put-watched", "a prefix each": "watch-prefixes", "one prefix": "watch-fan-out"}


def keys(trial: Trial) -> Samples:
    for count in map(trial.scaled, (10_000, 100_000, 1_000_000)):
        with trial.members(1) as (member,):
            member.start()
            trial.fill(member, count)
            trial.settle()
            yield MEMORY, f"{count:,} keys", host.memory_mb(member.pid)
            for name, workload in KEY_WORKLOADS.items():
                yield from costs(trial, f"{name}, {count:,} keys", [member], f"{workload} --keys {count}")


def small_values(trial: Trial) -> Samples:
    """A list of keys that were written out of order reads the data files at random."""
    count = trial.scaled(1_000_000)
    for order, flag in (("sequential", ""), ("scattered", "--scattered")):
        if not trial.wants(row := f"{count:,} values of 100 bytes, {order}"):
            continue
        with trial.members(1) as (member,):
            member.start()
            trial.fill(member, count, f"--value-bytes 100 {flag}")
            trial.settle(5)
            yield MEMORY, f"Idle, {row}", host.memory_mb(member.pid)
            for name in ("First", "Second"):
                yield TIME, f"{name} list in pages of 500, {row}", trial.once(member, f"list --keys {count}")
            yield MEMORY, f"After the lists, {row}", host.memory_mb(member.pid)
            yield MEMORY, f"Peak, {row}", host.memory_mb(member.pid, "VmHWM")


def watchers(trial: Trial) -> Samples:
    for count in map(trial.scaled, (1000, 10_000, 100_000)):
        with trial.members(1) as (member,):
            member.start()
            for name, workload in WATCH_WORKLOADS.items():
                arguments = f"{workload} --watchers {count} --streams 100"
                yield from costs(trial, f"Event, {count:,} watchers of {name}", [member], arguments)
            yield MEMORY, f"Peak with {count:,} watchers", host.memory_mb(member.pid, "VmHWM")


def nodes(trial: Trial) -> Samples:
    for count in (1000, 5000, 20_000):
        yield from kubernetes.fixed_rate(trial, count)
