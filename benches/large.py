#!/usr/bin/env python3
"""Fills a member with more than its memory holds, and measures it at each size: a Markdown table and a plot.

    benches/large.py                                  1, 3 and 8 GB of values on a member that may have 2 GB of memory
    benches/large.py --gigabytes 1 3 --memory 0.5     the same, smaller
    benches/large.py --server etcd                    etcd 3.7.3 in its place

Needs Linux, root (the limit is a control group's), cargo, and the room on the disk three times.
"""

import argparse
import contextlib
import math
import os
import re
import shutil
import subprocess
import sys
import tempfile
import time
from pathlib import Path

import compare
import memory

VALUE_BYTES = 1024
KEYS_PER_GIGABYTE = 1_000_000
READ_SECONDS = 5.0
# Until what was written lies on the disk.
SETTLE_SECONDS = 15
# A member that ended in a hurry reads everything.
compare.START_TIMEOUT_SECONDS = 900
# Behind at most so many events a watcher has proved how fast it catches up.
EVENTS = 200_000
PLOTTED = ["get p50, ms", "get p99, ms", "page of 500 p50, ms", "put p99, ms", "restart to first answer, s",
           "… CPU s a million keys", "resident, not from files, MB"]
COLOURS = ["#1f77b4", "#d1495b", "#2a9d8f", "#e9a03b", "#6a4c93", "#555555", "#8ab17d"]


class Limit:
    """A control group with so many bytes of memory, page cache included."""

    def __init__(self, gigabytes: float):
        root = Path("/sys/fs/cgroup")
        is_v2 = (root / "cgroup.controllers").exists()
        self.path = (root if is_v2 else root / "memory") / f"kelson-large-{os.getpid()}"
        names = ("memory.max", "memory.current") if is_v2 else ("memory.limit_in_bytes", "memory.usage_in_bytes")
        if is_v2:
            with contextlib.suppress(OSError):
                (root / "cgroup.subtree_control").write_text("+memory")
        try:
            self.path.mkdir()
            (self.path / names[0]).write_text(str(int(gigabytes * 1e9)))
        except OSError as error:
            sys.exit(f"no control group for memory in {self.path.parent}: {error}; it takes root")
        self.usage = self.path / names[1]

    def take(self, pid: int) -> None:
        (self.path / "cgroup.procs").write_text(str(pid))

    def close(self) -> None:
        for _ in range(50):
            with contextlib.suppress(OSError):
                self.path.rmdir()
                return
            time.sleep(0.1)


class Member(compare.Server):
    """A server that starts within the limit."""

    limit: Limit

    def start(self, load: Path) -> None:
        # Children are born into the group of who starts them.
        own = Path("/proc/self/cgroup").read_text()
        self.limit.take(os.getpid())
        try:
            super().start(load)
        finally:
            leave(self.limit, own)


def leave(limit: Limit, own: str) -> None:
    """Goes back to the control group that this process had before."""
    entry = next(line.split(":", 2) for line in own.splitlines() if line.split(":", 2)[1] in ("", "memory"))
    (limit.path.parent / entry[2].strip("/") / "cgroup.procs").write_text(str(os.getpid()))


def anonymous(pid: int) -> float:
    """Megabytes that are no file's."""
    return int(re.search(r"RssAnon:\s+(\d+)", Path(f"/proc/{pid}/status").read_text())[1]) / 1024


def major_faults(pid: int) -> int:
    return int(Path(f"/proc/{pid}/stat").read_text().rsplit(")", 1)[1].split()[9])


def measure(member: Member, load: Path, kelson: Path, gigabytes: float, before: float) -> dict[str, float]:
    """Fills it up to a size and goes through what a member does."""
    figures: dict[str, float] = {}
    keys, prefix = int((gigabytes - before) * KEYS_PER_GIGABYTE), f"/{gigabytes:g}/"
    endpoint = f"127.0.0.1:{member.port}"

    def run(*arguments: str) -> dict:
        return member.report(load, "--prefix", prefix, "--keys", str(keys), "--value-bytes", str(VALUE_BYTES),
                             "--seconds", str(READ_SECONDS), *arguments)

    def ctl(*arguments: str) -> list[str]:
        return [str(kelson), "ctl", "--endpoints", endpoint, "--command-timeout", "3600s", *arguments]

    def milliseconds(name: str, report: dict, *quantiles: str) -> None:
        for quantile in quantiles:
            figures[f"{name} {quantile}, ms"] = report["latency"][quantile] / 1000

    def revision() -> int:
        said = subprocess.run(ctl("get", "none", "-w", "json"), check=True, capture_output=True, text=True).stdout
        return int(re.search(r'"revision":(\d+)', said)[1])

    first, begun = revision(), time.monotonic()
    run("fill", "--batch", "100")
    figures["filled, keys a second"] = keys / (time.monotonic() - begun)
    figures["… at its end, not from files, MB"] = anonymous(member.process.pid)
    time.sleep(SETTLE_SECONDS)
    figures["resident, not from files, MB"] = anonymous(member.process.pid)
    figures["disk, MB"] = memory.on_disk(member.directory / "data")
    faults, report = major_faults(member.process.pid), run("get", "--clients", "16", "--conns", "4")
    milliseconds("get", report, "p50", "p99")
    faults = major_faults(member.process.pid) - faults
    figures["… from memory, %"] = 100 * max(0.0, 1 - faults / max(report["operations"], 1))
    milliseconds("page of 500", run("page-next", "--clients", "4"), "p50", "p99")
    milliseconds("count", run("count", "--clients", "1"), "p50")
    milliseconds("put", run("put", "--clients", "16", "--conns", "4"), "p50", "p99")

    begun = time.monotonic()
    watch = subprocess.Popen(ctl("watch", "/", "--prefix", "--rev", str(first + 1)), stdout=subprocess.PIPE)
    lines, wanted = 0, 3 * min(EVENTS, keys)
    while lines < wanted and (piece := watch.stdout.read1(1 << 20)):
        lines += piece.count(b"\n")
    watch.kill()
    watch.wait()
    figures["old events, a second"] = lines / 3 / (time.monotonic() - begun)

    begun = time.monotonic()
    snapshot = member.directory / "snapshot.db"
    saving = subprocess.Popen(ctl("snapshot", "save", str(snapshot)), stdout=subprocess.DEVNULL)
    milliseconds("put during a snapshot", run("put", "--clients", "16", "--conns", "4"), "p99")
    if saving.wait() != 0:
        sys.exit(f"no snapshot: {member.log_tail()}")
    figures["snapshot save, s"] = time.monotonic() - begun
    snapshot.unlink()

    begun = time.monotonic()
    subprocess.run(ctl("compact", "--physical", str(revision())), check=True, stdout=subprocess.DEVNULL)
    figures["compaction, s"] = time.monotonic() - begun

    member.stop()
    begun = time.monotonic()
    member.start(load)
    figures["restart to first answer, s"] = time.monotonic() - begun
    figures["… CPU s a million keys"] = memory.cpu_seconds(member.process.pid) / (gigabytes * KEYS_PER_GIGABYTE / 1e6)
    endpoint = f"127.0.0.1:{member.port}"
    milliseconds("get after a restart", run("get", "--clients", "16", "--conns", "4"), "p50", "p99")
    return figures


def table(sizes: dict[float, dict[str, float]]) -> str:
    lines = [f"| | {' | '.join(f'{size:g} GB' for size in sizes)} |", "|---|" + "---:|" * len(sizes)]
    for name in next(iter(sizes.values())):
        values = [figures[name] for figures in sizes.values()]
        shown = " | ".join(f"{value:.3g}" if value < 100 else f"{value:,.0f}" for value in values)
        lines.append(f"| {name} | {shown} |")
    return "\n".join(lines)


def plot(sizes: dict[float, dict[str, float]]) -> str:
    """How each figure grows, by its value at the first size: both axes logarithmic, and the size itself as a dashed line."""
    width, height, margin = 900, 360, 50
    first = next(iter(sizes))
    growth = {name: [max(figures[name] / max(sizes[first][name], 1e-9), 1e-3) for figures in sizes.values()] for name in PLOTTED}
    growth["size"] = [size / first for size in sizes]
    low = math.floor(min(0.0, *(math.log10(value) for values in growth.values() for value in values)))
    high = math.ceil(max(1.0, *(math.log10(value) for values in growth.values() for value in values)))
    most = math.log10(max(growth["size"])) or 1

    def x(size: float) -> float:
        return margin + math.log10(size / first) / most * (width - 6 * margin)

    def y(value: float) -> float:
        return height - margin - (math.log10(value) - low) / (high - low) * (height - 2 * margin)

    parts = [f'<svg xmlns="http://www.w3.org/2000/svg" viewBox="0 0 {width} {height}" font-family="sans-serif" font-size="11">'
             f'<rect width="100%" height="100%" fill="white"/><text x="{margin}" y="20" font-size="14">'
             f'What grows with the store, times the figure at {first:g} GB</text>']
    for power in range(low, high + 1):
        parts.append(f'<line x1="{margin}" x2="{x(max(sizes)):.0f}" y1="{y(10**power):.0f}" y2="{y(10**power):.0f}" stroke="#ddd"/>'
                     f'<text x="{margin - 6}" y="{y(10**power) + 4:.0f}" text-anchor="end">{10**power:g}</text>')
    parts += [f'<text x="{x(size):.0f}" y="{height - 30}" text-anchor="middle">{size:g} GB</text>' for size in sizes]
    for place, (name, values) in enumerate(growth.items()):
        colour, dashes = (COLOURS[place], "") if name != "size" else ("#999999", ' stroke-dasharray="4"')
        points = " ".join(f"{x(size):.1f},{y(value):.1f}" for size, value in zip(sizes, values))
        parts.append(f'<polyline points="{points}" fill="none" stroke="{colour}" stroke-width="1.5"{dashes}/>'
                     f'<text x="{width - 4.6 * margin:.0f}" y="{40 + 15 * place}" fill="{colour}">{name}</text>')
    return "\n".join([*parts, "</svg>\n"])


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__.splitlines()[0])
    parser.add_argument("--gigabytes", type=float, nargs="+", default=[1, 3, 8], help="sizes of the store, in values of 1 KiB")
    parser.add_argument("--memory", type=float, default=2, help="gigabytes of memory that the member may have")
    parser.add_argument("--server", choices=["kelson", "etcd"], default="kelson")
    parser.add_argument("--kelson", type=Path, help="a built kelson, instead of building it")
    parser.add_argument("--load", type=Path, help="a built load generator, instead of building it")
    parser.add_argument("--directory", type=Path, help="where data directories are made (target/)")
    options = parser.parse_args()
    load = options.load or compare.built(["bench", "--bench", "load", "--no-run"], "load")
    kelson = options.kelson or compare.built(["build", "--release", "--bin", "kelson"], "kelson")
    binary = kelson if options.server == "kelson" else compare.etcd_binary()
    parent = options.directory or compare.REPOSITORY / "target"
    parent.mkdir(parents=True, exist_ok=True)
    directory = Path(tempfile.mkdtemp(prefix="large-", dir=parent))
    member = Member(options.server, binary, directory, quota_bytes=64 << 30)
    member.limit = Limit(options.memory)
    sizes: dict[float, dict[str, float]] = {}
    try:
        member.start(load)
        before = 0.0
        for size in sorted(options.gigabytes):
            sizes[size] = measure(member, load, kelson, size, before)
            before = size
            print(f"{size:g} GB: {sizes[size]}", file=sys.stderr, flush=True)
    finally:
        member.stop()
        member.limit.close()
        shutil.rmtree(directory, ignore_errors=True)
    compare.RESULTS.mkdir(exist_ok=True)
    drawn = compare.RESULTS / f"large-{options.server}.svg"
    drawn.write_text(plot(sizes))
    print(f"{options.server} within {options.memory:g} GB of memory; drawn: {drawn.relative_to(compare.REPOSITORY)}\n")
    print(table(sizes))


if __name__ == "__main__":
    main()
