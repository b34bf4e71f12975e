#!/usr/bin/env python3
"""Measures what an operator waits for who saves, restores, moves, backs up and encrypts, beside etcd and its tools: Markdown tables.

    benches/recovery.py                    about ten minutes: all parts
    benches/recovery.py --only files       save, status and restore, and a start on etcd's directory
    benches/recovery.py --only backup      what puts wait for while a backup is taken
    benches/recovery.py --only encryption  what it costs a put
    benches/recovery.py --only migration   an etcd is followed under load

Needs Linux, cargo, etcd 3.7.3 with etcdctl and etcdutl, and room for the data eight times.
"""

import base64
import contextlib
import json
import os
import re
import shutil
import statistics
import subprocess
import sys
import tempfile
import time
import urllib.request
from collections.abc import Callable, Iterator
from dataclasses import dataclass
from pathlib import Path

import compare
import memory
from compare import in_turn, verdict

VALUE_BYTES = 1024
# Until what was written lies on the disk, and the member's own snapshot does.
SETTLE_SECONDS = 20
BACKUP_RATE = 500
MIGRATION_RATE = 5000
MIGRATION_SECONDS = 30
compare.START_TIMEOUT_SECONDS = 300


@dataclass(frozen=True)
class Bench:
    """What all parts have."""

    kelson: Path
    load: Path
    directory: Path
    keys: int
    rounds: int

    @contextlib.contextmanager
    def server(self, label: str, *flags: str) -> Iterator[compare.Server]:
        """A running server without data, which is gone afterwards."""
        binary = compare.etcd_binary() if label == "etcd" else self.kelson
        server = compare.Server(label, binary, Path(tempfile.mkdtemp(dir=self.directory)), flags=list(flags))
        try:
            server.start(self.load)
            yield server
        finally:
            server.stop()
            shutil.rmtree(server.directory)

    def run(self, server: compare.Server, *arguments: str) -> dict:
        return server.report(self.load, "--keys", str(self.keys), "--value-bytes", str(VALUE_BYTES), *arguments)


def timed(*command: object) -> tuple[float, float]:
    """Seconds that a command takes, and its seconds of CPU."""
    os.sync()
    before, begun = os.times(), time.monotonic()
    done = subprocess.run([str(word) for word in command], capture_output=True, text=True, check=False)
    wall, after = time.monotonic() - begun, os.times()
    if done.returncode != 0:
        sys.exit(f"{command} failed: {done.stderr}")
    return wall, after.children_user + after.children_system - before.children_user - before.children_system


def first_answer(bench: Bench, server: compare.Server) -> tuple[float, float]:
    """Seconds from a start to the first put, and the server's seconds of CPU until then."""
    os.sync()
    begun = time.monotonic()
    server.start(bench.load)
    took = time.monotonic() - begun, memory.cpu_seconds(server.process.pid)
    server.stop()
    return took


def files(bench: Bench) -> str:
    """Each side saves from its own server. Both tools then read the same file, etcd's, which is in the cache."""
    peers = compare.etcd_binary().parent
    took: dict[str, dict[str, list[tuple[float, float]]]] = {}

    def note(what: str, label: str, figures: tuple[float, float]) -> None:
        took.setdefault(what, {}).setdefault(label, []).append(figures)
        print(f"{what}, {label}: {figures[0]:.2f} s, {figures[1]:.2f} s of CPU", file=sys.stderr, flush=True)

    with bench.server("etcd") as etcd:
        with bench.server("kelson") as kelson:
            for server in (kelson, etcd):
                bench.run(server, "fill", "--batch", "100")
            time.sleep(SETTLE_SECONDS)
            for round_ in range(bench.rounds):
                for server, tool in in_turn(round_, [(etcd, peers / "etcdctl"), (kelson, bench.kelson)]):
                    file = bench.directory / f"{server.label}.db"
                    file.unlink(missing_ok=True)
                    before = memory.cpu_seconds(server.process.pid)
                    wall, cpu = timed(tool, "snapshot", "save", file, "--endpoints", f"http://127.0.0.1:{server.port}")
                    note("save; CPU of client and server", server.label, (wall, cpu + memory.cpu_seconds(server.process.pid) - before))
        etcd.stop()
        file, sizes = bench.directory / "etcd.db", [(bench.directory / f"{name}.db").stat().st_size for name in ("etcd", "kelson")]
        for round_ in range(bench.rounds):
            for label, tool, binary in in_turn(round_, [("etcd", peers / "etcdutl", etcd.binary), ("kelson", bench.kelson, bench.kelson)]):
                subprocess.run(["cat", file], stdout=subprocess.DEVNULL, check=True)
                note("status", label, timed(tool, "snapshot", "status", file))
                # etcdutl never looks at the SHA-256 there.
                same_work = ["--skip-hash-check"] if label == "kelson" else []
                note("status without the SHA-256", label, timed(tool, "snapshot", "status", file, *same_work))
                restored = compare.Server(label, binary, Path(tempfile.mkdtemp(dir=bench.directory)))
                note("restore", label, timed(tool, "snapshot", "restore", file, "--data-dir", restored.directory / "data"))
                note("… then from the start to the first put", label, first_answer(bench, restored))
                shutil.rmtree(restored.directory)
            copy = compare.Server("kelson", bench.kelson, Path(tempfile.mkdtemp(dir=bench.directory)), flags=["--migrate-from-etcd"])
            # etcd's files are only read.
            shutil.copytree(etcd.directory / "data", copy.directory / "data", copy_function=os.link)
            note("start on etcd's directory", "kelson", first_answer(bench, copy))
            shutil.rmtree(copy.directory)
            note("start on etcd's directory", "etcd", first_answer(bench, etcd))

    lines = [f"{bench.keys:,} × 1 KiB; etcd's file has {sizes[0] / 1e9:.2f} GB, kelson's {sizes[1] / 1e9:.2f}. Medians of {bench.rounds}.\n",
             "| s (CPU s) | etcd | kelson | ratio | goal |", "|---|---:|---:|---:|---|"]
    for what, sides in took.items():
        theirs, ours = ([statistics.median(column) for column in zip(*sides[label])] for label in ("etcd", "kelson"))
        wall, cpu = ours[0] / theirs[0], ours[1] / theirs[1]
        goal = {"start": f"≤ 10 s: {verdict(ours[0], 10)}", "…": ""}.get(
            what.split()[0], f"≤ 0.5: {verdict(wall, 1 / 2)} (≤ 0.33: {verdict(cpu, 1 / 3)})")
        lines.append(f"| {what} | {theirs[0]:.2f} ({theirs[1]:.2f}) | {ours[0]:.2f} ({ours[1]:.2f}) | {wall:.2f} ({cpu:.2f}) | {goal} |")
    return "\n".join(lines)


def backup(bench: Bench) -> str:
    """Puts in windows of two seconds, on a member that takes a backup every 45; both are on one disk."""
    place = bench.directory / "backups"
    windows: dict[bool, list[dict]] = {False: [], True: []}

    def is_written() -> bool:
        return any(place.rglob("base-*.part*"))

    with bench.server("kelson") as server:
        bench.run(server, "fill", "--batch", "100")
        time.sleep(SETTLE_SECONDS)
        server.stop()
        server.flags = ["--backup-dir", str(place), "--backup-interval", "45s", "--backup-retention", "1m"]
        server.start(bench.load)
        end = time.monotonic() + 45 * bench.rounds
        while time.monotonic() < end:
            was_written = is_written()
            report = bench.run(server, "put", "--clients", "64", "--conns", "16", "--rate", str(BACKUP_RATE), "--seconds", "2",
                               "--warm-up", "0.1")
            windows[was_written or is_written()].append(report["latency"])
    shutil.rmtree(place)
    lines = [f"{BACKUP_RATE} puts a second among {bench.keys:,} × 1 KiB; ms, medians of the windows.\n",
             "| | windows | p50 | p99 | p99 of the worst |", "|---|---:|---:|---:|---:|"]
    p99 = {}
    for is_during, name in ((False, "only the log is kept"), (True, "while a snapshot is written")):
        found = windows[is_during] or sys.exit(f"no window in which {name}")
        p50, p99[is_during] = (statistics.median(window[quantile] for window in found) / 1000 for quantile in ("p50", "p99"))
        lines.append(f"| {name} | {len(found)} | {p50:.3g} | {p99[is_during]:.3g} | {max(window['p99'] for window in found) / 1000:.3g} |")
    ratio = p99[True] / p99[False]
    return "\n".join([*lines, f"\np99 is {ratio:.2f} times its usual; ≤ 1.5: {verdict(ratio, 1.5)}."])


def encryption(bench: Bench) -> str:
    """The same program with and without a key, in short rounds; the ratio is the median of those of the rounds."""
    key = bench.directory / "key"
    key.write_bytes(base64.b64encode(os.urandom(32)) + b"\n")
    lines = ["| server CPU of a put of 256 B, µs | in clear | encrypted | ratio | goal |", "|---|---:|---:|---:|---|"]
    with bench.server("clear") as clear, bench.server("encrypted", "--encryption-key-file", str(key)) as encrypted:
        for name, clients, connections in (("1 client", 1, 1), ("100 clients", 100, 10)):
            costs: dict[str, list[float]] = {clear.label: [], encrypted.label: []}
            for round_ in range(5 * bench.rounds):
                for server in in_turn(round_, [clear, encrypted]):
                    report = server.report(bench.load, "put", "--clients", str(clients), "--conns", str(connections), "--seconds", "1",
                                           "--warm-up", "0.2")
                    costs[server.label].append(report["server"]["cpu_per_operation"])
            ratio = statistics.median(two / one for one, two in zip(*costs.values()))
            shown = " | ".join(f"{statistics.median(values):.3g}" for values in costs.values())
            lines.append(f"| {name} | {shown} | {ratio:.3f} | ≤ 1.05: {verdict(ratio, 1.05)} |")
    return "\n".join(lines)


def migration(bench: Bench) -> str:
    """Follows an etcd that is written to, into a directory and into a member that runs. The end compares both sides, or fails."""
    lines = ["| into | puts of 1 KiB a second that etcd took | for, s | revisions behind, at most | follower's CPU a revision, µs "
             "| `--finish`, s |", "|---|" + "---:|" * 5]
    to, file = bench.directory / "moved", bench.directory / "base.db"

    def revision(server: compare.Server) -> int:
        with urllib.request.urlopen(f"http://127.0.0.1:{server.port}/v3/kv/range", b'{"key": "AA=="}') as answer:
            return int(json.load(answer)["header"]["revision"])

    def noted() -> int:
        said = dict(re.findall(r"^(\w+) (\d+)$", (to / "standby.prom").read_text(), re.MULTILINE))
        return int(said["kelson_standby_source_revision"]) - int(said["kelson_standby_revision"])

    def follow(name: str, etcd: compare.Server, target: list[object], behind: Callable[[], int]) -> None:
        command = [bench.kelson, "migrate", "--from", f"http://127.0.0.1:{etcd.port}", *target]
        follower = subprocess.Popen(command, stdout=subprocess.DEVNULL, stderr=subprocess.PIPE, text=True)
        try:
            if not any(", 0 behind" in line for line in follower.stderr):
                sys.exit(f"{command} has ended")
            before, begun, most = memory.cpu_seconds(follower.pid), time.monotonic(), 0
            writer = subprocess.Popen(
                [bench.load, "--json", "--endpoint", f"127.0.0.1:{etcd.port}", "put", *data, "--clients", "300", "--conns", "10",
                 "--rate", str(MIGRATION_RATE), "--warm-up", "0", "--seconds", str(MIGRATION_SECONDS)], stdout=subprocess.PIPE)
            while writer.poll() is None:
                most = max(most, behind())
                time.sleep(0.2)
            seconds, puts = time.monotonic() - begun, json.loads(writer.stdout.read())["operations"]
            cpu = memory.cpu_seconds(follower.pid) - before
        finally:
            follower.terminate()
            follower.wait()
        finish, _ = timed(*command, "--finish")
        lines.append(f"| {name} | {puts / seconds:,.0f} | {seconds:.0f} | {most:,} | {cpu / puts * 1e6:.0f} | {finish:.1f} |")

    data = ["--keys", "100000", "--value-bytes", str(VALUE_BYTES)]
    with bench.server("etcd") as etcd:
        etcd.report(bench.load, "fill", *data)
        follow("a directory", etcd, ["--data-dir", to], noted)
        shutil.rmtree(to)
    with bench.server("etcd") as etcd:
        etcd.report(bench.load, "fill", *data)
        member = compare.Server("kelson", bench.kelson, to, probe=["get", *data])
        timed(bench.kelson, "snapshot", "save", file, "--endpoints", f"http://127.0.0.1:{etcd.port}")
        timed(bench.kelson, "snapshot", "restore", file, "--data-dir", to / "data")
        try:
            member.start(bench.load)
            follow("a member that runs", etcd, ["--to", f"http://127.0.0.1:{member.port}"], lambda: -revision(member) + revision(etcd))
        finally:
            member.stop()
    return "\n".join(lines)


PARTS = {part.__name__: part for part in (files, backup, encryption, migration)}


def main() -> None:
    parser = compare.command_line(__doc__)
    parser.add_argument("--only", action="append", choices=PARTS, help="a part; may be given several times")
    parser.add_argument("--keys", type=int, default=1_000_000, help="how many values of 1 KiB the store has")
    parser.add_argument("--rounds", type=int, default=3)
    options = parser.parse_args()
    load, kelson = compare.load_binary(options), compare.kelson_binary(options)
    with compare.scratch(options, "recovery") as directory:
        bench = Bench(kelson, load, directory, options.keys, options.rounds)
        for name in options.only or PARTS:
            print(f"## {name}\n\n{PARTS[name](bench)}\n", flush=True)


if __name__ == "__main__":
    main()
