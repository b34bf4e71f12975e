#!/usr/bin/env python3
"""Resident memory, disk and restarts of etcd and kelson beside each other, with their limits; `compare.py --memory` runs it.

    small, large   1,000,000 × 100 B and 100,000 × 2 KiB: a new server is idle, loaded with one put a request, saved, restarted, has a
                   third of its keys overwritten and the history compacted, and is killed. Five minutes for both
    cluster        three members after ten minutes of the load of 1,000 nodes (nodes.py), compacted every five as Kubernetes does it
    plane          the store of a small control plane, where tests/kubernetes/run.sh has its programs; two minutes
    clients        what connections, watchers and leases take, each kind on a new server; three minutes
    dev            a member of `kelson dev --members 3`

The sets come first, and their servers take turns at all that is work. The other parts mostly wait, and so run at the same time.
"""

import argparse
import concurrent.futures
import contextlib
import http.client
import json
import os
import re
import shutil
import subprocess
import sys
import tempfile
import threading
import time
from collections.abc import Callable, Iterator
from dataclasses import dataclass, field
from pathlib import Path

import compare
import nodes
import plots
from cluster import Cluster

PARTS = ["small", "large", "cluster", "plane", "clients", "dev"]
SETTLE_SECONDS = 12
SAMPLE_SECONDS = 0.5
# What lasts for less than a second is looked at more often.
PEAK_SAMPLE_SECONDS = 0.01
HOLD_SECONDS = 30
PLANE_SECONDS = 60
CLUSTER_SECONDS = 600
# Of the load generator's keys.
KEY_BYTES = len("/bench/") + 16

IDLE, LOADED, RESTARTED, COMPACTED = "fresh, idle", "after loading", "after a restart", "30 % overwritten, compacted"
DISK, WRITTEN, PEAK_DISK, SAVE = "disk, MB", "bytes written, MB", "… times the live keys and values", "snapshot save, s"
RESTART, KILLED = "restart to first answer", "the same after kill -9"


@dataclass(frozen=True)
class Data:
    """What is put into a server, and the most that kelson may take for it."""

    name: str
    keys: int
    value_bytes: int
    limits: dict[str, float]


SETS = {
    "small": Data("1,000,000 × 100 B", 1_000_000, 100, {
        IDLE: 16, LOADED: 200, RESTARTED: 200, COMPACTED: 220, DISK: 220, WRITTEN: 400, PEAK_DISK: 2.5, SAVE: 0.5,
        f"{RESTART}, s": 0.4, f"{RESTART}, CPU s": 0.3, f"{KILLED}, s": 0.4, f"{KILLED}, CPU s": 0.3}),
    "large": Data("100,000 × 2 KiB", 100_000, 2048, {
        IDLE: 16, LOADED: 100, RESTARTED: 150, COMPACTED: 150, DISK: 300, WRITTEN: 450, PEAK_DISK: 2.5, SAVE: 0.8}),
}
MEMBER, MEMBER_LIMIT = "the largest member at the end", 140
PLANE, PLANE_LIMIT = "after a minute, millions of bytes", 24
DEV, DEV_LIMIT = "idle, a third of the process", 16
# How many there are, and the generator that holds `{0}` of them.
CLIENTS = {
    "10,000 connections": (10_000, "get --keys 100 --clients {0} --conns {0} --rate 500"),
    "20,000 watchers on 200 streams": (20_000, "watch-prefixes --watchers {0} --streams 200 --rate 10"),
    "20,000 watchers, each a stream": (20_000, "watch-prefixes --watchers {0} --streams {0} --watch-conns 200 --rate 10"),
}
LEASES, LEASE_CLIENTS = 20_000, 8


def status(pid: int, name: str) -> float:
    """Megabytes; 0 when the process has just ended."""
    try:
        found = re.search(rf"{name}:\s+(\d+)", Path(f"/proc/{pid}/status").read_text())
    except OSError:
        return 0.0
    return int(found[1]) / 1024 if found else 0.0


def resident(pid: int) -> float:
    return status(pid, "VmRSS")


def anonymous(pid: int) -> float:
    """Resident megabytes that are no file's, and so cannot be given back."""
    return status(pid, "RssAnon")


def cpu_seconds(pid: int) -> float:
    fields = Path(f"/proc/{pid}/stat").read_text().rsplit(")", 1)[1].split()
    return (int(fields[11]) + int(fields[12])) / os.sysconf("SC_CLK_TCK")


def written(pid: int) -> float:
    """Megabytes that the process had the kernel write to disks."""
    return int(re.search(r"\nwrite_bytes: (\d+)", Path(f"/proc/{pid}/io").read_text())[1]) / 1e6


def on_disk(server: compare.Server) -> float:
    """Megabytes of blocks in a data directory, and in files without a name that the server has open. A file with two names, as
    kelson's records have, counts once."""
    named = [os.path.join(folder, name) for folder, _, names in os.walk(server.directory / "data") for name in names]
    held = []
    if server.process:
        with contextlib.suppress(OSError):
            held = list(Path(f"/proc/{server.process.pid}/fd").iterdir())
    blocks = {}
    for paths in (named, held):
        for path in paths:
            with contextlib.suppress(OSError):  # Renamed or removed just now.
                found = os.stat(path)
                if paths is named or found.st_nlink == 0:
                    blocks[found.st_dev, found.st_ino] = found.st_blocks
    return sum(blocks.values()) * 512 / 1e6


@contextlib.contextmanager
def sampled(sample: Callable[[], object], seconds: float) -> Iterator[list]:
    """What a function returns: at the begin, every so many seconds, and at the end."""
    samples, done = [sample()], threading.Event()

    def run() -> None:
        while not done.wait(seconds):
            samples.append(sample())

    thread = threading.Thread(target=run, daemon=True)
    thread.start()
    try:
        yield samples
    finally:
        done.set()
        thread.join()
    samples.append(sample())


def run_for_peak(*command: object) -> float:
    """Runs a program, and returns the most anonymous memory that it was seen to have."""
    process = subprocess.Popen([str(word) for word in command], stdout=subprocess.DEVNULL, stderr=subprocess.PIPE, text=True)
    with sampled(lambda: anonymous(process.pid), PEAK_SAMPLE_SECONDS) as sizes:
        errors = process.communicate()[1]
    if process.returncode != 0:
        sys.exit(f"{' '.join(process.args)} failed: {errors}")
    return max(sizes)


def at_once(*tasks: Callable[[], object]) -> list:
    """What the tasks return. One that fails is said at once, and the others go on to their ends."""
    def run(task: Callable[[], object]) -> object:
        try:
            return task()
        except BaseException as error:
            compare.progress(f"failed: {error!r}")
            raise

    pool = concurrent.futures.ThreadPoolExecutor(max(len(tasks), 1))
    futures = [pool.submit(run, task) for task in tasks]
    pool.shutdown()
    return [future.result() for future in futures]


@dataclass
class Life:
    """What one server took."""

    figures: dict[str, float] = field(default_factory=dict)
    # Seconds since the start with resident megabytes, and with the stages that begin then.
    samples: plots.Points = field(default_factory=list)
    stages: list[tuple[float, str]] = field(default_factory=list)


class Bench:
    """What all parts have."""

    def __init__(self, options: argparse.Namespace, directory: Path):
        self.options, self.directory = options, directory
        self.load, self.etcdctl = compare.load_binary(options), compare.peer_tool("etcdctl")
        other = ("before", options.before) if options.before else ("etcd", compare.etcd_binary())
        self.binaries = dict([other, ("kelson", compare.kelson_binary(options))])
        # Whoever loads a server or measures a time has this, so that he has the machine.
        self.turn = threading.Lock()
        # Set when the script is to end: nobody waits any longer.
        self.ended = threading.Event()
        # What each part has found: its Markdown, and its figures.
        self.tables: dict[str, str] = {}
        self.found: dict[str, dict] = {}

    def scaled(self, count: int) -> int:
        return max(int(count * self.options.scale), 10)

    def wait(self, seconds: float) -> None:
        if self.ended.wait(seconds * self.options.scale):
            sys.exit("told to end")

    @contextlib.contextmanager
    def server(self, label: str) -> Iterator[compare.Server]:
        """A server without data, not yet started, which is gone afterwards."""
        server = compare.Server(label, self.binaries[label], Path(tempfile.mkdtemp(dir=self.directory)))
        try:
            yield server
        finally:
            server.stop()
            shutil.rmtree(server.directory, ignore_errors=True)

    def ctl(self, endpoint: str, *arguments: object) -> None:
        command = [self.etcdctl, "--endpoints", f"http://{endpoint}", "--command-timeout", "600s", *arguments]
        done = subprocess.run([str(word) for word in command], capture_output=True, text=True, check=False)
        if done.returncode != 0:
            sys.exit(f"etcdctl {arguments} failed: {done.stderr}")

    def of_each(self, measure: Callable[[str], object]) -> dict:
        """Something measured of all servers at the same time."""
        return dict(zip(self.binaries, at_once(*(lambda label=label: measure(label) for label in self.binaries))))

    def note(self, part: str, title: str, figures: dict[str, dict[str, float]], limits: dict[str, float]) -> None:
        """Keeps a part's figures, by server, and makes its table."""
        rows = []
        for name, own in figures["kelson"].items():
            values = [found[name] for found in figures.values()]
            ratio = f"{own / values[0]:.2f}" if len(values) > 1 and values[0] > 0 else ""
            limit = f"{limits[name]:.3g}: {compare.verdict(own, limits[name])}" if name in limits else ""
            rows.append([name, *(compare.micros(value) for value in values), ratio, limit])
        self.found[part] = figures
        self.tables[part] = compare.markdown([title, *figures, "ratio", "at most"], rows)
        compare.progress(f"{part} is done:\n{self.tables[part]}")


class Stages:
    """Takes a server through all stages. Its clock stands still while it waits for its turn."""

    def __init__(self, bench: Bench, server: compare.Server, data: Data):
        self.bench, self.server, self.data = bench, server, data
        self.life, self.keys = Life(), bench.scaled(data.keys)
        self.started, self.is_waiting = time.monotonic(), False

    def sample(self) -> float:
        """Notes the memory, and returns what is on the disk."""
        process = self.server.process
        if process and not self.is_waiting and (size := resident(process.pid)):
            self.life.samples.append((time.monotonic() - self.started, size))
        return on_disk(self.server)

    @contextlib.contextmanager
    def stage(self, name: str) -> Iterator[None]:
        self.is_waiting, begun = True, time.monotonic()
        with self.bench.turn:
            self.bench.wait(0)
            self.started += time.monotonic() - begun
            self.is_waiting = False
            compare.progress(f"{self.data.name}, {self.server.label}: {name}")
            self.life.stages.append((time.monotonic() - self.started, name))
            yield

    def settle(self, name: str) -> None:
        self.bench.wait(SETTLE_SECONDS)
        self.life.figures[name] = resident(self.server.process.pid)

    def fill(self, keys: int) -> None:
        values = ["--incompressible"] if self.bench.options.incompressible else []
        report = self.server.report(self.bench.load, "fill", "--batch", "1", "--clients", "100", "--conns", "10", "--keys", str(keys),
                                    "--value-bytes", str(self.data.value_bytes), *values)
        if report["operations"] != keys:
            sys.exit(f"{self.server.label} took {report['operations']} of {keys} keys before the generator's time was over")

    def save_and_restore(self) -> None:
        figures, pid, file = self.life.figures, self.server.process.pid, self.server.directory / "snapshot.db"
        with sampled(lambda: anonymous(pid), PEAK_SAMPLE_SECONDS) as sizes:
            begun = time.monotonic()
            self.bench.ctl(self.server.endpoint, "snapshot", "save", file)
            figures[SAVE] = time.monotonic() - begun
        figures["… anonymous memory before it"], figures["… and at most meanwhile"] = sizes[0], max(sizes)
        tool = compare.peer_tool("etcdutl") if self.server.label == "etcd" else self.server.binary
        restored = self.server.directory / "restored"
        figures["snapshot restore, anonymous memory at most"] = run_for_peak(tool, "snapshot", "restore", file, "--data-dir", restored)
        shutil.rmtree(restored)
        file.unlink()

    def restart(self, name: str) -> None:
        begun = time.monotonic()
        self.server.start(self.bench.load)
        self.life.figures[f"{name}, s"] = time.monotonic() - begun
        self.life.figures[f"{name}, CPU s"] = cpu_seconds(self.server.process.pid)

    def run(self) -> Life:
        server, figures = self.server, self.life.figures
        with sampled(self.sample, SAMPLE_SECONDS) as disk:
            server.start(self.bench.load)
            self.settle(IDLE)
            with self.stage("loading"):
                self.fill(self.keys)
            self.settle(LOADED)
            figures[DISK], figures[WRITTEN] = on_disk(server), written(server.process.pid)
            with self.stage("restart"):
                self.save_and_restore()
                server.stop()
                disk.append(on_disk(server))
                self.restart(RESTART)
            self.settle(RESTARTED)
            with self.stage("overwriting"):
                self.fill(self.keys * 3 // 10)
                self.bench.ctl(server.endpoint, "compact", "--physical", compare.revision(server.endpoint))
            self.settle(COMPACTED)
            with self.stage("killed"):
                server.kill()
                self.restart(KILLED)
            self.settle("after that restart")
        figures["disk at most, through all of this, MB"] = max(disk)
        figures[PEAK_DISK] = max(disk) * 1e6 / (self.keys * (KEY_BYTES + self.data.value_bytes))
        return self.life


def note_lives(bench: Bench, part: str, title: str, lives: dict[str, Life], limits: dict[str, float], file: str) -> None:
    bench.note(part, title, {label: life.figures for label, life in lives.items()}, limits)
    drawn = plots.lines(f"Resident memory, MB, over seconds: {title}", {label: life.samples for label, life in lives.items()},
                        marks={label: life.stages for label, life in lives.items()})
    compare.keep(bench.options, file, drawn)


def of_set(bench: Bench, part: str) -> None:
    data = SETS[part]

    def live(label: str) -> Life:
        with bench.server(label) as server:
            return Stages(bench, server, data).run()

    note_lives(bench, part, data.name, bench.of_each(live), data.limits, f"memory-{data.keys}x{data.value_bytes}.svg")


def cluster_life(bench: Bench, cluster: Cluster) -> Life:
    """An API server compacts to the revision that it saw the time before."""
    life, count, started = Life(), bench.scaled(bench.options.nodes), time.monotonic()

    def sample() -> tuple[float, float]:
        return time.monotonic() - started, max(map(resident, cluster.pids()), default=0)

    cluster.start_all()
    nodes.fill(cluster, "/registry", count)
    # It goes on while the last compaction is done and settles.
    seconds = CLUSTER_SECONDS + 2 * SETTLE_SECONDS
    work = nodes.work(cluster, "/registry", count, seconds * bench.options.scale, 1)
    with sampled(sample, 4 * SAMPLE_SECONDS * bench.options.scale) as life.samples, cluster.generating(work) as generators:
        begun, seen = time.monotonic(), compare.revision(cluster.client(0))
        for minute in range(1, CLUSTER_SECONDS // 60 + 1):
            bench.wait(minute * 60 - (time.monotonic() - begun) / bench.options.scale)
            compare.progress(f"three members, {cluster.label}, minute {minute}: {sample()[1]:.0f} MB")
            if minute % 5 == 0:
                life.stages.append((time.monotonic() - started, "compacted"))
                older, seen = seen, compare.revision(cluster.client(0))
                bench.ctl(cluster.client(0), "compact", "--physical", older)
        bench.wait(SETTLE_SECONDS)
        sizes = [resident(pid) for pid in cluster.pids()]
        reports = cluster.reports(generators)
    if len(sizes) != cluster.size:
        sys.exit(f"a member of {cluster.label} has ended")
    life.figures = {MEMBER: max(sizes), "the smallest": min(sizes), "any member at most": max(size for _, size in life.samples),
                    "operations a second": sum(report["operations"] for report in reports) / (time.monotonic() - begun)}
    return life


def of_cluster(bench: Bench) -> None:
    def live(label: str) -> Life:
        cluster = Cluster(label, bench.binaries[label], Path(tempfile.mkdtemp(dir=bench.directory)), bench.load, [])
        try:
            return cluster_life(bench, cluster)
        finally:
            cluster.stop()

    title = f"three members, ten minutes of {bench.options.nodes:,} nodes"
    note_lives(bench, "cluster", title, bench.of_each(live), {MEMBER: MEMBER_LIMIT}, "memory-cluster.svg")


def of_plane(bench: Bench) -> None:
    cache, environment = Path.home() / ".cache" / "kelson-kube", dict(os.environ)
    places = [Path(environment.get("KUBE_BIN", cache / "bin")), cache / "conda-forge" / "bin"]
    programs = next((place for place in places if (place / "kube-scheduler").exists()), None)
    if not programs and environment.get("KUBE_FROM") != "conda-forge":
        bench.tables["plane"] = (f"A small control plane: **not measured**, for Kubernetes is not in {places[0]}. "
                                 "With `KUBE_FROM=conda-forge` it is fetched.")
        return
    other, file = next(iter(bench.binaries)), bench.directory / "plane.json"
    environment |= {"KUBE_BIN": str(programs or places[1]), "KELSON": str(bench.binaries["kelson"]), "ETCD": str(bench.binaries[other])}
    command = [compare.REPOSITORY / "tests" / "kubernetes" / "run.sh", "memory", "--seconds", str(PLANE_SECONDS * bench.options.scale),
               "--json", file]
    done = subprocess.run(command, env=environment, capture_output=True, text=True, check=False)
    if done.returncode != 0:
        sys.exit(f"the control plane failed: {done.stdout} {done.stderr}")
    found = json.loads(file.read_text())
    figures = {label: {PLANE: found[store]["resident, MB"], "… of these anonymous": found[store]["  its own, MB"]}
               for label, store in ((other, "etcd"), ("kelson", "kelson"))}
    bench.note("plane", "a small control plane", figures, {PLANE: PLANE_LIMIT})


def grant(server: compare.Server, count: int) -> None:
    asked = http.client.HTTPConnection("127.0.0.1", server.port)
    for _ in range(count):
        asked.request("POST", "/v3/lease/grant", json.dumps({"TTL": 3600}))
        if b'"ID"' not in asked.getresponse().read():
            sys.exit(f"{server.label} grants no lease")
    asked.close()


def attended(bench: Bench, label: str) -> dict[str, float]:
    """Kilobytes that each of many connections, watchers and leases takes. Each kind has a server without a past: a collector of garbage
    would give back more of that meanwhile than they take."""
    figures = {}

    @contextlib.contextmanager
    def fresh(name: str) -> Iterator[tuple[compare.Server, float]]:
        compare.progress(f"{name}, {label}")
        with bench.server(label) as server:
            server.start(bench.load)
            server.report(bench.load, "fill", "--keys", "100")
            bench.wait(SETTLE_SECONDS)
            yield server, resident(server.process.pid)

    for name, (count, arguments) in CLIENTS.items():
        count = bench.scaled(count)
        with fresh(name) as (server, before):
            with sampled(lambda: resident(server.process.pid), SAMPLE_SECONDS) as sizes:
                server.report(bench.load, "--seconds", str(HOLD_SECONDS * bench.options.scale), *arguments.format(count).split())
            figures[name] = (max(sizes) - before) * 1024 / count
    name, each = f"{LEASES:,} leases", bench.scaled(LEASES) // LEASE_CLIENTS
    with fresh(name) as (server, before):
        anonymous_before = anonymous(server.process.pid)
        at_once(*[lambda: grant(server, each)] * LEASE_CLIENTS)
        bench.wait(SETTLE_SECONDS)
        figures[name] = (resident(server.process.pid) - before) * 1024 / (each * LEASE_CLIENTS)
        # A quiet member lets go of its program's pages, which is not to the credit of leases.
        figures["… not from files"] = (anonymous(server.process.pid) - anonymous_before) * 1024 / (each * LEASE_CLIENTS)
    return figures


def of_clients(bench: Bench) -> None:
    figures = bench.of_each(lambda label: attended(bench, label))
    bench.note("clients", "resident kB each", figures, {name: size / 2 for name, size in figures.get("etcd", {}).items()})


def of_dev(bench: Bench) -> None:
    with subprocess.Popen([bench.binaries["kelson"], "dev", "--members", "3"], stdin=subprocess.DEVNULL, stdout=subprocess.PIPE,
                          stderr=subprocess.DEVNULL) as process:
        try:
            if not process.stdout.readline():
                sys.exit("`kelson dev` does not start")
            bench.wait(SETTLE_SECONDS)
            size = resident(process.pid)
        finally:
            process.terminate()
    bench.note("dev", "`kelson dev --members 3`", {"kelson": {DEV: size / 3}}, {DEV: DEV_LIMIT})


def measure(bench: Bench, parts: list[str]) -> None:
    sets = [lambda part=part: of_set(bench, part) for part in parts if part in SETS]
    others = {"cluster": of_cluster, "plane": of_plane, "clients": of_clients, "dev": of_dev}
    waiting = [lambda part=part: others[part](bench) for part in parts if part in others]
    try:
        for tasks in [sets + waiting] if bench.options.at_once else [sets, waiting]:
            at_once(*tasks)
    finally:
        # After a signal the threads are still there, and stop their servers.
        bench.ended.set()
        for thread in threading.enumerate():
            if not thread.daemon and thread is not threading.current_thread():
                thread.join()


def main() -> None:
    parser = compare.command_line(__doc__, keeps=True)
    parser.add_argument("--only", action="append", choices=PARTS, help="a part; may be given several times")
    parser.add_argument("--at-once", action="store_true", help="all parts at the same time: ten minutes, and the sets' times are disturbed")
    parser.add_argument("--nodes", type=int, default=1000, help="whose load the three members have (1,000, which take etcd to about 280 MB)")
    parser.add_argument("--incompressible", action="store_true", help="every value of the sets is new; else each client repeats his own")
    parser.add_argument("--scale", type=float, default=1, help="all counts and waits times this, to try the script")
    parser.add_argument("--before", type=Path, help="an earlier build of kelson, to compare with instead of etcd")
    options = parser.parse_args()
    with compare.scratch(options, "memory") as directory:
        bench = Bench(options, directory)
        about = compare.surroundings(compare.etcd_binary()) | {"command": sys.argv[1:]}
        try:
            measure(bench, options.only or PARTS)
        finally:
            # A part that fails does not take the others' figures with it.
            compare.keep_run(options, "memory", about, parts=bench.found)
            trial = f" **All is scaled by {options.scale:g}: this is no measurement.**" if options.scale != 1 else ""
            print(f"{compare.headline(about)}. Resident MB where nothing else is said.{trial}\n")
            print("\n\n".join(bench.tables[part] for part in PARTS if part in bench.tables))


if __name__ == "__main__":
    main()
