"""Migration from etcd to kelson under load."""

import contextlib
import itertools
import re
import threading
import time
from concurrent.futures import ThreadPoolExecutor

from launcher import REQUEST_ERRORS, encode

from .. import binaries, host
from ..cluster import Member, form
from ..results import CPU, MEMORY, RATE, TIME, Samples
from ..trial import Trial

IMPORT_SECONDS = 2
LIVE_PERIODS = 15


def write_until(done: threading.Event, member: Member) -> dict[str, float]:
    """Returns the time at which each key was acknowledged."""
    acknowledged, sequence = {}, itertools.count()
    while not done.wait(host.POLL_SECONDS):
        key = f"/live/{member.data.name}/{next(sequence)}"
        with contextlib.suppress(*REQUEST_ERRORS):
            member.put(key)
            acknowledged[key] = time.monotonic()
    return acknowledged


def in_place(trial: Trial) -> Samples:
    if trial.server == "etcd":
        return
    keys, done = trial.scaled(20_000), threading.Event()
    with trial.members(3) as members, ThreadPoolExecutor(3) as pool:
        for member in members:
            member.binary = binaries.etcd()
        leader, first, second = form(members)
        trial.fill(leader, keys)
        began = time.monotonic()
        try:
            writers = [pool.submit(write_until, done, member) for member in members]
            trial.settle(0.5)
            for member in (first, second, leader):
                member.kill()
                member.binary, member.flags = trial.binary, ["--migrate-from-etcd"]
                member.launch()
                if member is first:
                    # It has no quorum yet, so it stays unready after its import.
                    time.sleep(IMPORT_SECONDS)
                else:
                    member.await_put()
        finally:
            done.set()
        acknowledged = {key: at for writer in writers for key, at in writer.result().items()}
        times = sorted([began, *acknowledged.values(), time.monotonic()])
        for member in members:
            records = member.call("kv/range", key=encode("/live/"), range_end=encode("/live0"))["kvs"]
            stored = {record["key"]: record["value"] for record in records}
            if lost := [key for key in acknowledged if stored.get(encode(key)) != encode(key)]:
                raise RuntimeError(f"{member.data.name} lacks {len(lost)} acknowledged writes, such as {lost[0]}")
        yield TIME, f"Longest write outage, {keys:,} keys", max(b - a for a, b in itertools.pairwise(times))
        yield "Writes", "Acknowledged during the migration and found on every member", len(acknowledged)


def live(trial: Trial) -> Samples:
    """Follows a busy etcd with `kelson migrate`. Its last step fails unless both sides agree."""
    if trial.server == "etcd":
        return
    keys, target = trial.scaled(100_000), trial.directory / "standby"

    def copied_revision() -> int:
        found = re.search(r"^kelson_standby_revision (\d+)", (target / "standby.prom").read_text(), re.MULTILINE)
        return int(found[1]) if found else 0

    with trial.members(1) as (source,):
        source.binary = binaries.etcd()
        source.start()
        trial.fill(source, keys, "--value-bytes 1024")
        command = [trial.binary, "migrate", f"--from=http://{source.endpoint}", f"--data-dir={target}"]
        puts = f"put --keys {keys} --value-bytes 1024 --clients 300 --rate {trial.scaled(5000)} --warm-up 0"
        with host.background(*command) as follower:
            yield TIME, "Initial copy", host.timed(lambda: source.wait(lambda: copied_revision() >= source.revision()))
            before = host.cpu_seconds(follower.pid)
            report = trial.load(source, f"{puts} --seconds {LIVE_PERIODS * trial.options.seconds}")
            lag = host.timed(lambda: source.wait(lambda: copied_revision() >= source.revision()))
            yield TIME, "Last put until it is reported as copied", lag
            yield RATE, "Puts at etcd", report["operations_per_second"]
            yield CPU, "Copying a put", (host.cpu_seconds(follower.pid) - before) * 1e6 / report["operations"]
            follower.terminate()
            follower.communicate(timeout=source.timeout_seconds)
        yield TIME, "`kelson migrate --finish`", host.timed(lambda: host.run(*command, "--finish"))


def replica(trial: Trial) -> Samples:
    """Follows a busy etcd into three kelson members. The store grows in each of two rounds."""
    if trial.server == "etcd":
        return
    keys = trial.scaled(100_000)
    snapshot = trial.directory / "replica.db"
    with trial.members(1) as (source,), trial.members(3) as targets:
        source.binary = binaries.etcd()
        source.start()
        host.run(trial.binary, "snapshot", "save", snapshot, f"--endpoints={source.endpoint}")
        for member in targets:
            member.initial_cluster = targets
            host.run(trial.binary, "snapshot", "restore", snapshot, "--replica", *member.identity_flags())
            member.launch()
        targets[0].wait(targets[0].revision)

        def catch_up() -> None:
            targets[0].wait(lambda: targets[0].revision() >= source.revision())

        endpoints = ",".join(member.endpoint for member in targets)
        command = [trial.binary, "migrate", f"--from={source.endpoint}", f"--to={endpoints}"]
        puts = f"put --keys {keys} --value-bytes 1024 --clients 100 --rate {trial.scaled(1000)} --warm-up 0"
        with host.background(*command) as follower:
            for size in (keys // 10, keys):
                trial.fill(source, size, "--value-bytes 1024")
                catch_up()
                report = trial.load(source, f"{puts} --seconds {LIVE_PERIODS * trial.options.seconds}")
                yield TIME, f"Last put until the replica has it, {size:,} keys", host.timed(catch_up)
                yield RATE, f"Puts at etcd, {size:,} keys", report["operations_per_second"]
                yield MEMORY, f"`kelson migrate`, {size:,} keys", host.memory_mb(follower.pid)
        # This fails unless both sides agree.
        host.run(*command, "--finish")
