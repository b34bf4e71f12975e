#!/usr/bin/env python3
"""Measures what puts wait for while a member catches up with a log of millions of small entries, which the leader reads from the disk.

    benches/laggard.py                    a quarter of an hour: 5,000,000 entries
    benches/laggard.py --entries 500000

The log is written by one client at one member, in memory and without syncs, for each entry takes a round trip. Then it goes to the disk, and a
second member joins. The third one is the laggard. It stands for another machine: its data is in memory, and it has the processors last. Puts
start at a fixed rate, and latency counts from when each was due. Needs cargo, and /dev/shm.
"""

import json
import os
import shutil
import statistics
import subprocess
import sys
import tempfile
import time
from pathlib import Path

import compare
from cluster import Cluster, applied

# Nothing of the log is purged.
KEEPS_ALL = ["--snapshot-log-bytes", str(16 << 30), "--snapshot-count", str(1 << 40)]
SMALL = ["--keys", "1000", "--value-bytes", "8"]
# Puts of one run of the load generator, while the log is written.
STEP = 250_000
RATE = 1000
WINDOW_SECONDS = 5
USUAL_WINDOWS = 6
CATCH_UP_SECONDS_MAX = 1800
QUANTILES = ["p50", "p99", "p99_9", "max"]


def write_log(cluster: Cluster, entries: int) -> None:
    # Client and member only ever wait for each other, and to wake another core takes longer than what they do.
    cores = os.sched_getaffinity(0)
    os.sched_setaffinity(0, [min(cores)])
    cluster.start(0, of=1)
    cluster.await_put(0)
    for written in range(0, entries, STEP):
        step = ["--requests", str(min(STEP, entries - written)), "--seconds", "800", "--warm-up", "0"]
        cluster.run("writing", 0, ["put-one-client", *SMALL, *step], None, written)
        print(f"{min(written + STEP, entries):,} of {entries:,} entries", file=sys.stderr)
    cluster.stop()
    os.sched_setaffinity(0, cores)


def forget_cached(directory: Path) -> None:
    """The system has to read these files from the disk again."""
    for path in directory.iterdir():
        file = os.open(path, os.O_RDONLY)
        os.fsync(file)
        os.posix_fadvise(file, 0, 0, os.POSIX_FADV_DONTNEED)
        os.close(file)


def window(cluster: Cluster) -> dict:
    return cluster.run("puts", cluster.leader(), ["put", *SMALL, "--rate", str(RATE)], WINDOW_SECONDS, 1)["latency"]


def join(cluster: Cluster, member: int, *flags: str) -> tuple[float, list[dict]]:
    """Adds a member; how long it took to have the log, and the latencies of all windows that ended before that."""
    ctl = [str(cluster.binary), "ctl", "--endpoints", cluster.client(0)]
    subprocess.run([*ctl, "member", "add", f"m{member}", f"--peer-urls={cluster.peer(member)}", *flags], check=True, capture_output=True)
    forget_cached(cluster.directory / "m0" / "member" / "log")
    goal, started, windows = applied(cluster, 0), time.monotonic(), []
    cluster.start(member, of=member + 1)
    while time.monotonic() - started < CATCH_UP_SECONDS_MAX and cluster.processes[member].poll() is None:
        latency = window(cluster)
        try:
            has = applied(cluster, member)
        except (OSError, KeyError):
            has = 0
        print(f"member {member} has {has:,.0f} of {goal:,.0f} revisions", file=sys.stderr)
        if has >= goal:
            return time.monotonic() - started, windows
        windows.append(latency)
    sys.exit(f"member {member} does not catch up:\n{(cluster.directory / f'm{member}.log').read_text(errors='replace')[-2000:]}")


def row(name: str, windows: list[dict]) -> str:
    figures = [statistics.median(window[quantile] for window in windows) for quantile in QUANTILES]
    worst = max(window["max"] for window in windows)
    return f"| {name} | {len(windows)} | {' | '.join(map(compare.milliseconds, [*figures, worst]))} |"


def main() -> None:
    parser = compare.command_line(__doc__)
    parser.add_argument("--entries", type=int, default=5_000_000, help="in the leader's log (5,000,000)")
    parser.add_argument("--log", type=Path, help="keeps the written log in this directory, or takes the one that is there")
    options = parser.parse_args()
    load, kelson = compare.load_binary(options), compare.kelson_binary(options)
    with compare.scratch(options, "laggard") as disk, tempfile.TemporaryDirectory(dir="/dev/shm") as memory:
        cluster = Cluster("kelson", kelson, Path(memory), load, [*KEEPS_ALL, "--unsafe-no-fsync"])
        try:
            kept = options.log or disk / "kept"
            if not (kept / "entries").exists():
                write_log(cluster, options.entries)
                kept.mkdir(parents=True, exist_ok=True)
                shutil.move(Path(memory) / "m0", kept)
                (kept / "ports").write_text(json.dumps(cluster.ports))
                (kept / "entries").write_text(str(options.entries))
            entries = int((kept / "entries").read_text())
            # The log says where its member is.
            cluster.ports = json.loads((kept / "ports").read_text())
            shutil.copytree(kept / "m0", disk / "m0")
            cluster.directory, cluster.flags = disk, [*KEEPS_ALL, "--initial-cluster-state", "existing"]
            (disk / "m2").symlink_to(memory)
            cluster.launchers[2] = ["chrt", "--idle", "0"]
            cluster.start(0, of=1)
            cluster.await_put(0)
            join(cluster, 1)
            cluster.await_put(1)
            before = [window(cluster) for _ in range(USUAL_WINDOWS)]
            took, during = join(cluster, 2, "--learner")
            after = [window(cluster) for _ in range(USUAL_WINDOWS)]
            sent = [value for name, value in cluster.status(0).items() if name.startswith("etcd_network_snapshot_send_success")]
        finally:
            cluster.stop()
    if any(float(count) > 0 for count in sent):
        sys.exit("a snapshot was sent, and not the log")
    if not during:
        sys.exit(f"the laggard had the log within {WINDOW_SECONDS} s: take more --entries")
    print(f"{entries:,} entries, caught up with in {took:.0f} s; {RATE:,} puts a second, ms, medians of windows of {WINDOW_SECONDS} s:\n")
    print("| | windows | p50 | p99 | p99.9 | maximum | maximum of all |\n|---|---:|---:|---:|---:|---:|---:|")
    print(row("before", before), row("while it catches up", during), row("afterwards", after), sep="\n")


if __name__ == "__main__":
    main()
