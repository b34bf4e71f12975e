"""Tail latency of puts at a fixed rate while the member does long-running work."""

from collections.abc import Callable
from concurrent.futures import ThreadPoolExecutor
from statistics import median

from .. import host
from ..cluster import Member
from ..results import Samples
from ..trial import Trial
from .catch_up import join

REVISIONS_PER_KEY = 10
# The snapshot client and the new member stand for other machines.
LOW_PRIORITY = ["chrt", "--idle", "0"]


def during(trial: Trial, row: str, member: Member, work: Callable[[], object]) -> Samples:
    """Measures puts in windows of half a period until `work` returns."""
    if not trial.wants(row):
        return
    puts = f"put --prefix /foreground/ --clients 64 --rate 1000 --warm-up 0 --seconds {trial.options.seconds / 2}"
    windows: list[float] = []
    with ThreadPoolExecutor(1) as pool:
        running = pool.submit(work)
        while not windows or not running.done():
            windows.append(trial.load(member, puts)["latency"]["p99"] / 1000)
        running.result()
    yield "Put p99 in the median window, ms", row, median(windows)
    yield "Put p99 in the worst window, ms", row, max(windows)


def maintenance(trial: Trial) -> Samples:
    keys = trial.scaled(100_000)
    with trial.members(2) as (member, learner):
        member.start()
        for seed in range(REVISIONS_PER_KEY):
            trial.fill(member, keys, f"--seed {seed}")
        trial.settle(5)
        learner.prefix = LOW_PRIORITY
        save = [trial.tool("etcdctl"), "snapshot", "save", trial.directory / "db", f"--endpoints={member.endpoint}"]
        ranges = f"range-full --keys {keys} --clients 1 --seconds {trial.options.seconds}"
        tasks: dict[str, Callable[[], object]] = {
            "No other work": lambda: trial.settle(2),
            "Snapshot save": lambda: host.run(*LOW_PRIORITY, *save),
            "Reads of all keys": lambda: trial.load(member, ranges),
            "Defragmentation": lambda: member.call("maintenance/defragment"),
            "A member joins": lambda: join(trial, learner, member),
            "Compaction": lambda: member.call("kv/compaction", revision=member.revision(), physical=True),
        }
        for row, work in tasks.items():
            yield from during(trial, row, member, work)
            learner.kill()


def backup(trial: Trial) -> Samples:
    if trial.server == "etcd":
        return
    store = trial.directory / "backups"

    def is_complete() -> bool:
        return any(".part" not in file.name for file in store.rglob("base-*"))

    with trial.members(1) as (member,):
        member.start()
        trial.fill(member, trial.scaled(1_000_000), "--value-bytes 1024")
        trial.settle(10)
        yield from during(trial, "No backup", member, lambda: trial.settle(2))
        member.stop()
        member.flags, member.timeout_seconds = [f"--backup-dir={store}"], host.COMMAND_TIMEOUT_SECONDS
        member.start()
        yield from during(trial, "First backup, after a restart", member, lambda: member.wait(is_complete))
        yield from during(trial, "Continuous backup", member, lambda: trial.settle(2))
