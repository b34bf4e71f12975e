"""A store of 3 GB: requests and catch-up with less memory than data, and restarts."""

import contextlib
import logging
import shutil
import time
from collections.abc import Iterator

from .. import host
from ..cluster import Member
from ..results import DISK, MEMORY, RATE, TIME, Samples
from ..trial import Trial
from .catch_up import join
from .operations import costs

LOGGER = logging.getLogger(__name__)
KEYS = 3_000_000
VALUES = "--value-bytes 1000"
QUOTA_BYTES = 64 << 30
TIMEOUT_SECONDS = 900
WORKLOADS = {"Get": "get --clients 16", "Page of 500": "page-next", "Count": "count", "Put": "put --clients 16"}


@contextlib.contextmanager
def large_members(trial: Trial, count: int, memory_gb: float, memory_limit: str = "") -> Iterator[list[Member]]:
    """`memory_gb` limits a cgroup. `memory_limit` is the default for kelson's flag, which etcd lacks."""
    memory_limit = trial.options.memory_limit or memory_limit
    with contextlib.ExitStack() as limits, trial.members(count) as members:
        for member in members:
            member.quota_bytes, member.timeout_seconds = QUOTA_BYTES, TIMEOUT_SECONDS
            if memory_limit and trial.server != "etcd":
                member.flags.append(f"--memory-limit={memory_limit}")
            if memory_gb:
                member.prefix = limits.enter_context(host.memory_limit(memory_gb))
        yield members


def store(trial: Trial) -> Samples:
    keys = trial.scaled(KEYS)
    with large_members(trial, 1, trial.options.memory) as (member,):
        member.start()
        yield RATE, f"Loading {keys / 1e6:g} GB", trial.fill(member, keys, VALUES)["operations_per_second"]
        trial.settle(8)
        yield MEMORY, "Anonymous, after loading", host.memory_mb(member.pid, "RssAnon")
        for row, workload in WORKLOADS.items():
            yield from costs(trial, row, [member], f"{workload} --keys {keys} {VALUES}")
        revision = member.revision()
        yield TIME, "Compaction", host.timed(lambda: member.call("kv/compaction", revision=revision, physical=True))
        member.stop()
        yield DISK, "After a graceful stop", host.disk_mb(member.data)
        yield TIME, "Restart", member.start()


def join_against_copy(trial: Trial, row: str, learner: Member, leader: Member) -> Samples:
    """Times a new member and a copy of the data files, each from a cold page cache. Kills both members."""
    host.evict(leader.data)
    yield TIME, row, (joined := join(trial, learner, leader))
    yield MEMORY, f"{row}, anonymous", host.memory_mb(learner.pid, "RssAnon")
    learner.kill()
    leader.kill()
    shutil.rmtree(learner.data)
    source = leader.data / ("member/snap" if trial.server == "etcd" else "member/state/data")
    if not source.is_dir():
        LOGGER.warning("skipping the copy time, because this build has no %s", source)
        return
    host.evict(leader.data)
    # The baseline runs in the learner's cgroup, if any, so it cannot cache more than the learner.
    copied = host.timed(lambda: host.run(*learner.prefix, "cp", "-r", "--reflink=never", source, learner.data))
    copied += host.timed(lambda: host.run("sync", *host.files(learner.data), learner.data))
    yield DISK, "Data files", host.disk_mb(source)
    yield TIME, "Copying and syncing the data files", copied
    yield "Multiple of the copy time", row, joined / copied


def new_member(trial: Trial) -> Samples:
    keys = trial.scaled(KEYS)
    row = f"New member with {keys / 1e6:g} GB"
    with large_members(trial, 2, trial.options.memory) as (leader, learner):
        leader.start()
        trial.fill(leader, keys, VALUES)
        trial.settle(8)
        yield from join_against_copy(trial, row, learner, leader)


def crashes(trial: Trial) -> Samples:
    """Times starts until the first read. With --before, that build writes kelson's data."""
    keys = trial.scaled(KEYS)
    older = trial.options.before if trial.server == "kelson" else None
    with large_members(trial, 1, 0) as (member,):

        def restart(*, graceful: bool = False) -> float:
            revision = member.revision()
            (member.stop if graceful else member.kill)()
            seconds = host.timed(member.launch) + host.timed(lambda: member.wait(member.revision))
            if member.revision() != revision:
                raise RuntimeError(f"the member restarted at revision {member.revision()}, not {revision}")
            return seconds

        member.binary = older or trial.binary
        member.start()
        trial.fill(member, keys, VALUES)
        if older:
            # The upgrade starts from a directory whose background work has finished.
            trial.settle(5)
            member.binary = trial.binary
            yield TIME, "First start after an upgrade", restart(graceful=True)
            yield TIME, "`kill -9` right after an upgrade", restart()
        # Random overwrites leave work for the compaction in every file.
        trial.load(member, f"put --keys {keys} --requests {keys // 10 + 1} --clients 1000 --warm-up 0 {VALUES}")
        yield TIME, "`kill -9` at the end of a bulk load", restart()
        yield TIME, "Graceful restart", restart(graceful=True)
        yield TIME, "`kill -9` right after a restart", restart()
        member.call("kv/compaction", revision=member.revision() - 1)
        yield TIME, "`kill -9` right after a compaction", restart()
        # kelson responds when the index is compacted. Garbage collection of the data files follows.
        member.call("kv/compaction", revision=member.revision(), physical=True)
        time.sleep(1)
        yield TIME, "`kill -9` one second after a physical compaction", restart()
