"""Large stores of 12 KB values: steady updates as from an API server, and a long history."""

import json
import time
from statistics import median

from .. import host
from ..cluster import Member
from ..results import ANONYMOUS, DISK, MEMORY, TIME, Samples
from ..trial import Trial
from .catch_up import join
from .kubernetes import CPU_SHARE
from .large import TIMEOUT_SECONDS, join_against_copy, large_members
from .latency import quantiles

VALUE_BYTES = 12_000
PREFIX = "--prefix /registry/pods/default/"
INCOMPRESSIBLE = f"{PREFIX} --value-bytes {VALUE_BYTES}"
POD_LIKE = f"{INCOMPRESSIBLE} --pod-like"
# One put per Raft entry. etcd retains a fixed number of entries, so batches would inflate its memory and WAL.
FILL = "--batch 1 --clients 128 --scattered"
CHURN_KEYS, UPDATES_PER_SECOND = 170_000, 1000
COMPACTIONS, PERIODS_PER_COMPACTION = 4, 15
# The period of `report` is five times that of `churn`.
REPORT_PERIODS_PER_COMPACTION = 3
HISTORY_KEYS, HISTORY_MEMORY_LIMIT = 1_250_000, "2GiB"


def list_keys(trial: Trial, member: Member, keys: int) -> float:
    """Returns the seconds of one unpaginated keys-only list."""
    return trial.once(member, f"range-full --keys-only --keys {keys} {PREFIX}")


def updates(trial: Trial, member: Member, keys: int, values: str, periods: int = PERIODS_PER_COMPACTION) -> Samples:
    interval = periods * trial.options.seconds
    seconds, rate = COMPACTIONS * interval, min(UPDATES_PER_SECOND, trial.scaled(UPDATES_PER_SECOND))
    arguments = f"churn --prev-kv --keys {keys} {values} --rate {rate} --seconds {seconds} --warm-up 0 --seed 2"
    revision, lists = member.revision(), []
    cpu, written, began = host.cpu_seconds(member.pid), host.written_bytes(member.pid), time.monotonic()
    with (
        host.sampling(lambda: host.disk_mb(member.data)) as disk,
        host.sampling(lambda: host.memory_mb(member.pid)) as memory,
        host.sampling(lambda: host.memory_mb(member.pid, "RssAnon")) as anonymous,
        trial.generator(member, arguments) as generator,
    ):
        for index in range(COMPACTIONS):
            # In the middle of each interval, so that the last compaction also runs under load.
            time.sleep(max(0, began + (index + 0.5) * interval - time.monotonic()))
            # An API server compacts to the revision that it saw the previous time.
            previous, revision = revision, member.revision()
            if previous < revision:
                member.call("kv/compaction", revision=previous)
            lists.append(list_keys(trial, member, keys))
        report = json.loads(host.output(generator))
        cpu, written = host.cpu_seconds(member.pid) - cpu, host.written_bytes(member.pid) - written
    yield DISK, "Peak during the updates", max(disk)
    yield "Bytes written per byte put", "Updates", written / (report["operations"] * VALUE_BYTES)
    yield MEMORY, "Peak during the updates", max(memory)
    yield ANONYMOUS, "Peak during the updates", max(anonymous)
    yield MEMORY, "Peak, including loading", host.memory_mb(member.pid, "VmHWM")
    # Dividing by the scheduled time charges a server that falls behind for all of the work.
    yield CPU_SHARE, f"{rate:,} updates per second", 100 * cpu / seconds
    yield from quantiles("Put", report)
    yield TIME, f"Keys-only list of {keys:,} keys, median", median(lists)


def churn(trial: Trial, values: str) -> Samples:
    keys = trial.scaled(CHURN_KEYS)
    with large_members(trial, 2, 0) as (member, learner):
        member.start()
        trial.fill(member, keys, f"{values} {FILL}")
        trial.settle(5)
        yield from updates(trial, member, keys, values)
        member.kill()
        yield TIME, "Start after `kill -9`", member.start()
        file = member.data.with_suffix(".db")
        save = [trial.tool("etcdctl"), "snapshot", "save", file, f"--endpoints={member.endpoint}"]
        yield TIME, "`snapshot save`", host.timed(lambda: host.run(*save))
        file.unlink()
        yield TIME, "New member", join(trial, learner, member)


def compressible(trial: Trial) -> Samples:
    return churn(trial, POD_LIKE)


def incompressible(trial: Trial) -> Samples:
    return churn(trial, INCOMPRESSIBLE)


def captured(trial: Trial) -> Samples:
    """Measures only the updates of `churn`, with Pods that an API server wrote."""
    keys = trial.scaled(CHURN_KEYS)
    values = f"{PREFIX} --objects pods"
    if not trial.wants(row := f"{keys:,} Pods under churn"):
        return
    with trial.members(1) as (member,):
        member.timeout_seconds = TIMEOUT_SECONDS
        member.start()
        trial.fill(member, keys, f"{values} {FILL}")
        trial.settle()
        for metric, name, value in updates(trial, member, keys, values, REPORT_PERIODS_PER_COMPACTION):
            if metric in (DISK, MEMORY, ANONYMOUS, CPU_SHARE):
                yield metric, f"{row}, {name.lower()}", value


def history(trial: Trial) -> Samples:
    """Writes every key twice and never compacts."""
    keys = trial.scaled(HISTORY_KEYS)
    size = f"{2 * keys * VALUE_BYTES / 1e9:g} GB"
    with large_members(trial, 2, 0, HISTORY_MEMORY_LIMIT) as (member, learner):
        member.start()
        for seed, state in enumerate(("no history", "half history")):
            trial.fill(member, keys, f"{POD_LIKE} {FILL} --seed {seed}")
            trial.settle(8)
            yield TIME, f"Keys-only list of {keys:,} keys, {state}", list_keys(trial, member, keys)
        yield MEMORY, f"Peak with {size}", host.memory_mb(member.pid, "VmHWM")
        yield DISK, size, host.disk_mb(member.data)
        for name, stop in (("`kill -9`", member.kill), ("a graceful stop", member.stop)):
            stop()
            host.evict(member.data)
            yield TIME, f"Start after {name}, cold page cache", member.start()
        yield TIME, f"Keys-only list of {keys:,} keys, after a cold start", list_keys(trial, member, keys)
        yield from join_against_copy(trial, f"New member with {size}", learner, member)
