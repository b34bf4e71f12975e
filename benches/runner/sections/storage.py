"""Memory, disk space, restarts and snapshots of one member."""

import shutil

from .. import binaries, host
from ..cluster import Member
from ..results import ANONYMOUS, DISK, MEMORY, TIME, Samples
from ..trial import Trial


def footprint_and_restart(trial: Trial) -> Samples:
    keys = trial.scaled(200_000)
    with trial.members(1) as (member,):
        # At a fixed port, kelson would first listen for former peers.
        member.flags.append("--listen-peer-urls=http://127.0.0.1:0")
        yield TIME, "First start, empty directory", member.start()
        trial.settle()
        yield MEMORY, "Idle and empty", host.memory_mb(member.pid)
        yield ANONYMOUS, "Idle and empty", host.memory_mb(member.pid, "RssAnon")
        trial.fill(member, keys)
        trial.settle()
        yield MEMORY, f"Idle with {keys:,} keys", host.memory_mb(member.pid)
        yield ANONYMOUS, f"Idle with {keys:,} keys", host.memory_mb(member.pid, "RssAnon")
        yield MEMORY, f"Peak while loading {keys:,} keys", host.memory_mb(member.pid, "VmHWM")
        member.kill()
        yield DISK, f"{keys:,} keys", host.disk_mb(member.data)
        yield TIME, f"Restart after `kill -9`, {keys:,} keys", member.start()
        member.stop()
        yield TIME, f"Restart after a graceful stop, {keys:,} keys", member.start()
        yield from save_and_restore(trial, member, keys)
    yield from start_on_etcd_directory(trial, keys)


def large_snapshots(trial: Trial) -> Samples:
    keys, values = trial.scaled(1_000_000), "--value-bytes 1024"
    with trial.members(1) as (member,):
        member.start()
        trial.fill(member, keys, values)
        trial.settle(10)
        yield from save_and_restore(trial, member, keys)
    yield from start_on_etcd_directory(trial, keys, values)


def save_and_restore(trial: Trial, member: Member, keys: int) -> Samples:
    file = member.data.with_suffix(".db")
    seconds, _ = host.run_measured(trial.tool("etcdctl"), "snapshot", "save", file, f"--endpoints={member.endpoint}")
    yield TIME, f"`snapshot save`, {keys:,} keys", seconds
    member.kill()
    shutil.rmtree(member.data)
    seconds, peak_mb = host.run_measured(trial.tool("etcdutl"), "snapshot", "restore", file, *member.identity_flags())
    yield TIME, f"`snapshot restore`, {keys:,} keys", seconds
    yield MEMORY, f"Anonymous peak of `snapshot restore`, {keys:,} keys", peak_mb
    yield TIME, f"First start after a restore, {keys:,} keys", member.start()


def start_on_etcd_directory(trial: Trial, keys: int, values: str = "") -> Samples:
    with trial.members(1) as (member,):
        member.binary = binaries.etcd()
        member.start()
        trial.fill(member, keys, values)
        member.stop()
        if trial.server != "etcd":
            member.binary, member.flags = trial.binary, ["--migrate-from-etcd"]
        yield TIME, f"First start on etcd's data directory, {keys:,} keys", member.start()
