#!/usr/bin/env python3
"""Measures what a client waits for a put while another one has the server do something long: a Markdown table, and all windows as JSON.

    benches/long.py                                     about six minutes: etcd 3.7.3 and kelson, one after the other
    benches/long.py --revisions 200000 --only snapshot  less history, and some of the rows

Puts start at a fixed rate, and latency counts from when each was due. They are measured in windows of a second: before each long thing, as long as
it lasts, and after it. The other client, and a member that joins, stand for other machines: they have the lowest priority, and their files are
not on the server's disk. Needs what benches/compare.py needs.
"""

import argparse
import concurrent.futures
import os
import statistics
import subprocess
import sys
import tempfile
import time
from collections.abc import Callable
from pathlib import Path

import compare
from cluster import Cluster

KEYS = 100_000
VALUE_BYTES = 256
RATE = 1000
# So many windows before, and as many after, are what is usual.
USUAL_WINDOWS = 4
# What is over sooner is done again.
SECONDS_MIN = 8
# A watcher gives up after so long: etcd takes minutes for half a million events.
WATCH_SECONDS_MAX = 20
# Times its usual p99.
GOAL = 1.5
LOWEST_PRIORITY = ["chrt", "--idle", "0"]
# The exit code of `timeout`.
TIMED_OUT = 124

# The quantiles of one window, in µs.
Window = dict[str, float]


class Stage:
    """One member with a long history, and the long things that can be asked of it."""

    def __init__(self, cluster: Cluster, options: argparse.Namespace, elsewhere: Path):
        self.cluster, self.options, self.elsewhere = cluster, options, elsewhere
        cluster.start(0, of=1)
        cluster.await_put(0)
        compare.progress(f"{cluster.label}: writing {options.revisions:,} revisions")
        self.load("fill", "--batch", "100")
        self.load("put", "--clients", "500", "--conns", "10", "--requests", str(options.revisions), "--seconds", "3600")
        self.revision = int(compare.revision(cluster.client(0)))
        # What the writing has left to do is no part of it.
        time.sleep(options.settle)

    def load(self, *arguments: str) -> dict:
        return self.cluster.generate([(0, ["--keys", str(KEYS), "--value-bytes", str(VALUE_BYTES), *arguments])])[0]

    def window(self) -> Window:
        return self.load("put", "--clients", "64", "--conns", "4", "--rate", str(RATE), "--seconds", "1", "--warm-up", "0")["latency"]

    def ctl(self, *arguments: str) -> list[str]:
        return [*LOWEST_PRIORITY, str(self.options.kelson), "ctl", "--endpoints", self.cluster.client(0), "--command-timeout", "600s", *arguments]

    def ask(self, *arguments: str) -> None:
        done = subprocess.run(self.ctl(*arguments), stdout=subprocess.DEVNULL, stderr=subprocess.PIPE, text=True, check=False)
        if done.returncode != 0:
            sys.exit(f"{self.cluster.label}: {' '.join(arguments)} failed: {done.stderr}")

    def watch(self) -> None:
        events = self.options.revisions // 2
        with subprocess.Popen(self.ctl("watch", "/", "--prefix", "--rev", str(self.revision - events)), stdout=subprocess.PIPE) as watcher:
            seen, end = 0, time.monotonic() + WATCH_SECONDS_MAX
            while seen < events and time.monotonic() < end and (piece := watcher.stdout.read1(1 << 20)):
                seen += piece.count(b"PUT\n")
            watcher.kill()
        # A word may be cut between two pieces; the puts that go on make up for it.
        if seen == 0 or (seen < events and time.monotonic() < end):
            sys.exit(f"{self.cluster.label}: the watcher got {seen:,} of {events:,} events")

    def save(self) -> None:
        self.ask("snapshot", "save", str(self.elsewhere / "snapshot.db"))
        (self.elsewhere / "snapshot.db").unlink()

    def join(self) -> None:
        cluster = self.cluster
        (self.elsewhere / "m1").mkdir()
        (cluster.directory / "m1").symlink_to(self.elsewhere / "m1")
        self.ask("member", "add", "m1", "--learner", f"--peer-urls={cluster.peer(1)}")
        cluster.flags, cluster.launchers[1] = ["--initial-cluster-state", "existing"], LOWEST_PRIORITY
        cluster.start(1)
        deadline = time.monotonic() + compare.RUN_TIMEOUT_SECONDS
        while not self.has_joined():
            if time.monotonic() > deadline or len(cluster.pids()) < 2:
                sys.exit(f"{cluster.label}: the new member has no data:\n{(cluster.directory / 'm1.log').read_text(errors='replace')[-2000:]}")
            time.sleep(0.5)

    def has_joined(self) -> bool:
        try:
            return compare.revision(self.cluster.client(1)) >= self.revision
        except (OSError, KeyError):
            return False

    def works(self) -> dict[str, Callable[[], None]]:
        """By name, in the order in which they can be done."""
        return {
            "nothing: other programs keep all cores busy": compute,
            f"a watcher reads {self.options.revisions // 2:,} old events": again(self.watch),
            "snapshots are saved": again(self.save),
            "all keys and values are listed": again(lambda: self.ask("get", "/", "--prefix")),
            "defragmentation": again(lambda: self.ask("defrag")),
            "a member joins": self.join,
            f"compaction of {self.options.revisions:,} revisions": lambda: self.ask("compact", "--physical", str(self.revision)),
        }

    def measure(self, work: Callable[[], None]) -> dict[str, list[Window]]:
        usual = [self.window() for _ in range(USUAL_WINDOWS)]
        with concurrent.futures.ThreadPoolExecutor(1) as pool:
            doing = pool.submit(work)
            meanwhile = [self.window()]
            while not doing.done():
                meanwhile.append(self.window())
            doing.result()
        if self.cluster.processes[1]:
            self.cluster.kill(1)
        return {"usual": usual + [self.window() for _ in range(USUAL_WINDOWS)], "meanwhile": meanwhile}


def compute() -> None:
    """What the other client costs by being on the same machine, even if it asks for nothing."""
    command = [*LOWEST_PRIORITY, "timeout", str(SECONDS_MIN), "sha256sum", "/dev/zero"]
    for program in [subprocess.Popen(command) for _ in os.sched_getaffinity(0)]:
        if program.wait() != TIMED_OUT:
            sys.exit(f"{' '.join(command)} ended before its time")


def again(work: Callable[[], None]) -> Callable[[], None]:
    def repeated() -> None:
        end = time.monotonic() + SECONDS_MIN
        while time.monotonic() < end:
            work()

    return repeated


def table(servers: dict[str, dict[str, dict[str, list[Window]]]]) -> str:
    def p99(windows: list[Window], of: Callable = statistics.median) -> float:
        return of(window["p99"] for window in windows) / 1000

    lines = []
    for work in next(iter(servers.values())):
        line = [work]
        for found in (works[work] for works in servers.values()):
            times = p99(found["meanwhile"]) / p99(found["usual"])
            line += [" / ".join(map(compare.micros, (p99(found["usual"]), p99(found["meanwhile"]), p99(found["meanwhile"], max)))), compare.micros(times)]
        lines.append([*line, compare.verdict(times, GOAL)])
    heads = [head for label in servers for head in (f"{label}: p99 usually / meanwhile / in the worst window, ms", "times")]
    return compare.markdown(["meanwhile", *heads, f"≤ {GOAL}"], lines)


def main() -> None:
    parser = compare.command_line(__doc__, keeps=True)
    parser.add_argument("--revisions", type=int, default=1_000_000, help="how long the history is")
    parser.add_argument("--only", action="append", default=[], metavar="TEXT", help="only the rows that have TEXT in their name")
    parser.add_argument("--without-etcd", action="store_true", help="measure kelson alone")
    parser.add_argument("--settle", type=float, default=20, help="seconds between the writing of the history and the first window")
    parser.add_argument("--elsewhere", type=Path, default=Path("/dev/shm"), help="where saved snapshots and the member that joins lie")
    options = parser.parse_args()
    etcd, load, options.kelson = compare.etcd_binary(), compare.load_binary(options), compare.kelson_binary(options)
    about, figures = compare.surroundings(etcd) | {"command": sys.argv[1:]}, {}
    for label, binary in [("etcd", etcd), ("kelson", options.kelson)][options.without_etcd:]:
        with compare.scratch(options, "long") as directory, tempfile.TemporaryDirectory(dir=options.elsewhere) as elsewhere:
            cluster = Cluster(label, binary, directory, load, [], size=2)
            try:
                stage = Stage(cluster, options, Path(elsewhere))
                for name, work in stage.works().items():
                    if not options.only or any(text in name for text in options.only):
                        compare.progress(f"{label}: {name}")
                        figures.setdefault(label, {})[name] = stage.measure(work)
            finally:
                cluster.stop()
    text = f"Puts of {VALUE_BYTES} B, {RATE:,} a second; medians of windows\n\n{table(figures)}"
    print(text)
    compare.keep_run(options, "long", about, text=text.splitlines(), runs=figures)


if __name__ == "__main__":
    main()
