#!/usr/bin/env python3
"""Fills a member with more than its memory holds, and measures it at each size: a Markdown table and a plot.

    benches/large.py                                  1, 3 and 8 GB of values on a member that may have 2 GB of memory
    benches/large.py --gigabytes 1 3 --memory 0.5     the same, smaller
    benches/large.py --gigabytes 30 --skip snapshot --skip compaction --skip laggard      without what takes long
    benches/large.py --gigabytes 10 20 --only reads --last restart        a part at the largest size alone
    benches/large.py --server etcd                    etcd 3.7.3 in its place
    benches/large.py --draw                           measures nothing: table and plot of all kept runs, the newest figure of each kind

Each size is kept as soon as it is measured. Reads and puts go to the keys that the last step has added; no value compresses.
Needs Linux, root (the limit is a control group's), cargo, and the room on the disk three times, with a laggard six times.
"""

import argparse
import contextlib
import json
import os
import re
import shutil
import subprocess
import sys
import time
from collections.abc import Iterator
from pathlib import Path

import compare
import memory
import plots

VALUE_BYTES = 1024
KEYS_PER_GIGABYTE = 1_000_000
# A member that ended in a hurry reads everything.
compare.START_TIMEOUT_SECONDS = 900
CATCH_UP_SECONDS_MAX = 3600
# Behind at most so many events a watcher has proved how fast it catches up.
EVENTS = 200_000
# As `watch` prints them; lines cannot be counted, for values have line ends of their own.
EVENT_START = b"PUT\n/"
PROGRESS_SECONDS = 15
QUIET_SECONDS_PER_GIGABYTE = 1
FEW = ["--clients", "16", "--conns", "4"]
PARTS = ["reads", "puts", "watch", "snapshot", "laggard", "compaction", "restart", "kill"]
PLOTTED = ["get p50, ms", "get p99, ms", "page of 500 p50, ms", "put p99, ms", "restart to first answer, s",
           "… CPU s a million keys", "resident, not from files, MB", "laggard: has it all, s"]

Sizes = dict[float, dict[str, float]]


@contextlib.contextmanager
def limited(name: str, gigabytes: float) -> Iterator[list[str]]:
    """A control group with so many bytes of memory, page cache included: what starts a program in it."""
    root = Path("/sys/fs/cgroup")
    is_v2 = (root / "cgroup.controllers").exists()
    path = (root if is_v2 else root / "memory") / f"kelson-large-{os.getpid()}-{name}"
    if is_v2:
        with contextlib.suppress(OSError):
            (root / "cgroup.subtree_control").write_text("+memory")
    try:
        path.mkdir()
        (path / ("memory.max" if is_v2 else "memory.limit_in_bytes")).write_text(str(int(gigabytes * 1e9)))
    except OSError as error:
        sys.exit(f"no control group for memory in {path.parent}: {error}; it takes root")
    try:
        yield ["sh", "-c", 'echo $$ > "$0" && exec "$@"', str(path / "cgroup.procs")]
    finally:
        for _ in range(50):
            with contextlib.suppress(OSError):
                path.rmdir()
                break
            time.sleep(0.1)


@contextlib.contextmanager
def member_within(options: argparse.Namespace, name: str, binary: Path, directory: Path) -> Iterator[compare.Server]:
    """A server that will start within a limit of its own, and is gone afterwards."""
    (directory / name).mkdir()
    with limited(name, options.memory) as launcher:
        member = compare.Server(options.server, binary, directory / name, name=name, launcher=launcher, quota_bytes=64 << 30,
                                flags=list(options.flag))
        try:
            yield member
        finally:
            member.stop()
            shutil.rmtree(member.directory, ignore_errors=True)


@contextlib.contextmanager
def peaks(member: compare.Server, figures: dict[str, float], what: str, gigabytes: float) -> Iterator[None]:
    """Notes the most that a member has meanwhile of anonymous memory and of disk, and says now and then what it has."""
    def anonymous() -> float:
        return memory.anonymous(member.process.pid)

    def say() -> None:
        compare.progress(f"{gigabytes:g} GB, {what}: {anonymous():,.0f} MB anonymous, {memory.on_disk(member):,.0f} MB on the disk")

    with (memory.sampled(anonymous, 0.05) as sizes, memory.sampled(lambda: memory.on_disk(member), 0.5) as disk,
          memory.sampled(say, PROGRESS_SECONDS)):
        yield
    figures[f"{what}: anonymous at most, MB"] = max(sizes)
    figures[f"{what}: disk at most, MB"] = max(disk)


def major_faults(pid: int) -> int:
    return int(Path(f"/proc/{pid}/stat").read_text().rsplit(")", 1)[1].split()[9])


class Step:
    """Fills a member up to a size, and has a method for each of the parts."""

    def __init__(self, options: argparse.Namespace, member: compare.Server, gigabytes: float, before: float):
        self.options, self.member, self.gigabytes = options, member, gigabytes
        self.keys = round((gigabytes - before) * KEYS_PER_GIGABYTE)
        self.first_revision = compare.revision(member.endpoint) + 1
        self.figures: dict[str, float] = {}

    def run(self, *arguments: str) -> dict:
        return self.member.report(self.options.load, "--prefix", f"/{self.gigabytes:g}/", "--keys", str(self.keys), "--incompressible",
                                  "--value-bytes", str(VALUE_BYTES), "--seconds", str(self.options.seconds), *arguments)

    def ctl(self, *arguments: str) -> list[str]:
        return [str(self.options.kelson), "ctl", "--endpoints", self.member.endpoint, "--command-timeout", "3600s", *arguments]

    def ask(self, *arguments: str) -> str:
        return subprocess.run(self.ctl(*arguments), check=True, stdout=subprocess.PIPE, text=True).stdout

    def latency(self, name: str, report: dict, *quantiles: str) -> None:
        for quantile in quantiles:
            self.figures[f"{name} {quantile}, ms"] = report["latency"][quantile] / 1000

    def peaks(self, what: str) -> contextlib.AbstractContextManager:
        return peaks(self.member, self.figures, what, self.gigabytes)

    def fill(self) -> None:
        with self.peaks("filling"):
            report = self.run("fill", "--batch", "100")
            if report["operations"] != self.keys:
                sys.exit(f"{report['operations']:,} of {self.keys:,} keys before the generator's time was over: take smaller steps")
            self.figures["filled, keys a second"] = report["operations_per_second"]
            # Until what was written lies on the disk.
            time.sleep(3 * self.options.seconds)
        self.figures["resident, not from files, MB"] = memory.anonymous(self.member.process.pid)
        self.figures["disk, MB"] = memory.on_disk(self.member)

    def reads(self) -> None:
        pid = self.member.process.pid
        faults, report = major_faults(pid), self.run("get", *FEW, "--warm-up", "0")
        self.latency("get", report, "p50", "p99")
        self.figures["… from memory, %"] = 100 * max(0.0, 1 - (major_faults(pid) - faults) / report["operations"])
        self.latency("page of 500", self.run("page-next", "--clients", "4"), "p50", "p99")
        self.latency("count", self.run("count", "--clients", "1"), "p50")

    def puts(self) -> None:
        self.latency("put", self.run("put", *FEW), "p50", "p99")

    def watch(self) -> None:
        begun, events, wanted, rest = time.monotonic(), 0, min(EVENTS, self.keys), b""
        with subprocess.Popen(self.ctl("watch", "/", "--prefix", "--rev", str(self.first_revision)), stdout=subprocess.PIPE) as watch:
            while events < wanted and (piece := watch.stdout.read1(1 << 20)):
                events += (rest + piece).count(EVENT_START)
                rest = (rest + piece)[1 - len(EVENT_START):]
            watch.kill()
        if events < wanted:
            sys.exit(f"the watch ended after {events:,} events: {self.member.log_tail()}")
        self.figures["old events, a second"] = events / (time.monotonic() - begun)

    def snapshot(self) -> None:
        file = self.member.directory / "snapshot.db"

        def save() -> None:
            begun = time.monotonic()
            self.ask("snapshot", "save", str(file))
            self.figures["snapshot save, s"] = time.monotonic() - begun

        with self.peaks("snapshot"):
            _, report = memory.at_once(save, lambda: self.run("put", *FEW))
        self.latency("put during a snapshot", report, "p99")
        file.unlink()

    def laggard(self) -> None:
        """A member without data joins, as a learner, so that the first one stays the quorum; it has the same limit and the same disk."""
        first = self.member
        with member_within(self.options, "laggard", first.binary, first.directory.parent) as laggard:
            laggard.others = [f"{first.name}={first.peer()}"]
            laggard.flags += ["--initial-cluster-state", "existing"]
            added = self.ask("member", "add", laggard.name, "--learner", f"--peer-urls={laggard.peer()}")
            goal, begun = compare.revision(first.endpoint), time.monotonic()
            laggard.launch()
            with self.peaks("its leader"), peaks(laggard, self.figures, "laggard", self.gigabytes):
                took, report = memory.at_once(lambda: await_revision(laggard, goal) - begun, lambda: self.run("put", *FEW, "--rate", "500"))
            self.figures["laggard: has it all, s"] = took
            self.latency("500 puts a second as it begins", report, "p99")
            laggard.kill()
            self.ask("member", "remove", re.search(r"Member\s+(\w+)", added)[1])

    def compaction(self) -> None:
        with self.peaks("compaction"):
            begun = time.monotonic()
            self.ask("compact", "--physical", str(compare.revision(self.member.endpoint)))
            self.figures["compaction, s"] = time.monotonic() - begun

    def restart(self) -> None:
        self.member.stop()
        begun = time.monotonic()
        self.member.start(self.options.load)
        self.figures["restart to first answer, s"] = time.monotonic() - begun
        self.figures["… CPU s a million keys"] = memory.cpu_seconds(self.member.process.pid) / (self.gigabytes * KEYS_PER_GIGABYTE / 1e6)
        self.latency("get after a restart", self.run("get", *FEW), "p50", "p99")

    def kill(self) -> None:
        """Of a member that has been quiet for a while."""
        time.sleep(QUIET_SECONDS_PER_GIGABYTE * self.gigabytes + self.options.seconds)
        self.member.kill()
        begun = time.monotonic()
        self.member.start(self.options.load)
        self.figures["the same after kill -9 of a quiet member, s"] = time.monotonic() - begun

    def measure(self, parts: list[str]) -> None:
        self.fill()
        for part in parts:
            compare.progress(f"{self.gigabytes:g} GB: {part}")
            getattr(self, part)()
        most = max(size for name, size in self.figures.items() if name.endswith("disk at most, MB"))
        live = self.gigabytes * KEYS_PER_GIGABYTE * (len(f"/{self.gigabytes:g}/") + 16 + VALUE_BYTES)
        self.figures["disk at most, times the live keys and values (goal: 2.5)"] = most * 1e6 / live


def await_revision(member: compare.Server, goal: int) -> float:
    """The time at which a member has it."""
    deadline = time.monotonic() + CATCH_UP_SECONDS_MAX
    while member.process.poll() is None and time.monotonic() < deadline:
        with contextlib.suppress(OSError, KeyError):
            if compare.revision(member.endpoint) >= goal:
                return time.monotonic()
        time.sleep(0.25)
    sys.exit(f"the laggard does not catch up (exit code {member.process.returncode}):\n{member.log_tail()}")


def table(sizes: Sizes) -> str:
    names = dict.fromkeys(name for figures in sizes.values() for name in figures)
    rows = [[name, *(compare.micros(figures[name]) if name in figures else "—" for figures in sizes.values())] for name in names]
    return compare.markdown(["", *(f"{size:g} GB" for size in sizes)], rows)


def plot(sizes: Sizes) -> str:
    """How each figure grows, by its value at the smallest size that has it."""
    series = {}
    for name in PLOTTED:
        if points := [(size, figures[name]) for size, figures in sizes.items() if figures.get(name)]:
            series[name] = [(size, value / points[0][1]) for size, value in points]
    series["the size itself"] = [(size, size / min(sizes)) for size in sizes]
    return plots.lines("What grows with the store: times its first figure, over gigabytes", series, is_logarithmic=True)


def kept(options: argparse.Namespace) -> Sizes:
    """The runs of this server within this limit; a later figure takes the place of an earlier one."""
    sizes: Sizes = {}
    for path in options.draw or sorted(options.results.glob("*-large.json")):
        run = json.loads(path.read_text())
        if (run["server"], run["memory_gigabytes"]) == (options.server, options.memory):
            for size, figures in run["sizes"].items():
                sizes.setdefault(float(size), {}).update(figures)
    return dict(sorted(sizes.items()))


def measure(options: argparse.Namespace, sizes: Sizes) -> None:
    options.load, options.kelson = compare.load_binary(options), compare.kelson_binary(options)
    binary = options.kelson if options.server == "kelson" else compare.etcd_binary()
    parts = [part for part in PARTS if part in (options.only or PARTS) and part not in options.skip + options.last]
    about = compare.surroundings(binary) | {"command": sys.argv[1:]}
    with compare.scratch(options, "large") as directory, member_within(options, "bench", binary, directory) as member:
        member.start(options.load)
        for size in sorted(options.gigabytes):
            step = Step(options, member, size, max(sizes, default=0))
            try:
                step.measure(parts + options.last * (size == max(options.gigabytes)))
            finally:
                sizes[size] = step.figures
                compare.keep_run(options, "large", about, server=options.server, memory_gigabytes=options.memory, sizes=sizes)


def main() -> None:
    parser = compare.command_line(__doc__, keeps=True)
    parser.add_argument("--gigabytes", type=float, nargs="+", default=[1, 3, 8], help="sizes of the store, in values of 1 KiB")
    parser.add_argument("--memory", type=float, default=2, help="gigabytes of memory that a member may have")
    parser.add_argument("--server", choices=["kelson", "etcd"], default="kelson")
    parser.add_argument("--flag", action="append", default=[], help="one more for the members, as --flag=--name=value")
    parser.add_argument("--only", action="append", choices=PARTS, help="a part besides filling; may be given several times")
    parser.add_argument("--skip", action="append", choices=PARTS, default=[], help="not this part")
    parser.add_argument("--last", action="append", choices=PARTS, default=[], help="this part at the largest size alone, behind the others")
    parser.add_argument("--seconds", type=float, default=5, help="length of a run of reads or puts; three of them follow the filling (5)")
    parser.add_argument("--draw", type=Path, nargs="*", metavar="RUN", help="only table and plot, of these kept runs or of all")
    options = parser.parse_args()
    sizes = {} if options.draw is None else kept(options)
    try:
        if options.draw is None:
            measure(options, sizes)
        elif not sizes:
            sys.exit(f"no run of {options.server} within {options.memory:g} GB is kept")
    finally:
        if sizes:
            print(f"{options.server} within {options.memory:g} GB of memory\n\n{table(sizes)}")
    compare.keep(options, f"large-{options.server}.svg", plot(sizes))


if __name__ == "__main__":
    main()
