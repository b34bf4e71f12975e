"""A store of 3 GB: requests and catch-up with less memory than data, and restarts."""

import contextlib
import time
from collections.abc import Iterator

from .. import host
from ..cluster import Member
from ..results import DISK, MEMORY, RATE, TIME, Samples
from ..trial import Trial
from .catch_up import join
from .operations import costs

KEYS = 3_000_000
VALUES = "--value-bytes 1000"
QUOTA_BYTES = 64 << 30
TIMEOUT_SECONDS = 900
WORKLOADS = {"Get": "get --clients 16", "Page of 500": "page-next", "Count": "count", "Put": "put --clients 16"}


@contextlib.contextmanager
def large_members(trial: Trial, count: int, memory_gb: float) -> Iterator[list[Member]]:
    with contextlib.ExitStack() as limits, trial.members(count) as members:
        for member in members:
            member.quota_bytes, member.timeout_seconds = QUOTA_BYTES, TIMEOUT_SECONDS
            if memory_gb:
                member.launcher = limits.enter_context(host.memory_limit(memory_gb))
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


def new_member(trial: Trial) -> Samples:
    keys = trial.scaled(KEYS)
    row = f"New member with {keys / 1e6:g} GB"
    with large_members(trial, 2, trial.options.memory) as (leader, learner):
        leader.start()
        trial.fill(leader, keys, VALUES)
        trial.settle(8)
        yield TIME, row, (joined := join(trial, learner, leader))
        yield MEMORY, f"{row}, anonymous", host.memory_mb(learner.pid, "RssAnon")
        learner.kill()
        # The baseline has the same memory limit, so it cannot keep the file cached either.
        file, limited = leader.data.with_suffix(".db"), learner.launcher
        host.run(*limited, trial.tool("etcdctl"), "snapshot", "save", file, f"--endpoints={leader.endpoint}")
        leader.kill()
        copied = host.timed(lambda: host.run(*limited, "dd", f"if={file}", f"of={file}.copy", "bs=1M", "conv=fsync"))
        yield TIME, "Copying and syncing the snapshot file", copied
        yield "Multiple of the copy time", row, joined / copied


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
            # Without time to flush, the older build stops without writing an index image.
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
        # kelson responds when the index is compacted. Its backend removes the records after that.
        member.call("kv/compaction", revision=member.revision(), physical=True)
        time.sleep(1)
        yield TIME, "`kill -9` one second after a physical compaction", restart()
