#!/usr/bin/env python3
"""Measures kelson beside etcd and rewrites the tables of docs/src/performance.md.

    benches/report.py target/release/kelson                   as many rounds as fit in six minutes
    benches/report.py target/release/kelson --scale 0.02 --minutes 0 --page COPY.md    a trial run

A round runs every part on new servers. The page is rewritten after each part, so an interrupted run
keeps its results. A failed part is listed on the page, and the script then exits with status 1.
Needs Linux and etcd's `etcd`, `etcdctl`, `etcdutl` and `benchmark` (see README.md).
"""

import argparse
import asyncio
import contextlib
import http.client
import itertools
import json
import logging
import os
import re
import shutil
import statistics
import subprocess
import sys
import tempfile
import threading
import time
from collections import defaultdict
from collections.abc import Callable, Iterator
from concurrent.futures import ThreadPoolExecutor
from dataclasses import dataclass
from pathlib import Path
from typing import Any

import cluster
import compare
from restart import encode

LOGGER = logging.getLogger(__name__)
SERVERS = ["etcd", "kelson"]
TIMEOUT_SECONDS = 30
# A request that is in flight during an election may never get a response, so probes retry early.
PROBE_TIMEOUT_SECONDS = 0.2
POLL_SECONDS = 0.005
SETTLE_SECONDS = 2
LINK_DELAY_SECONDS = 0.015
VALUE_BYTES = 256
BATCH_KEYS = 100
PUT = f"put --key-space-size=10000 --val-size={VALUE_BYTES}"
REQUEST_COLUMNS = ["CPU per request, µs", "Requests/s", "p50, ms", "p99, ms"]

# A table, a row, and one value (or one for each of REQUEST_COLUMNS).
Samples = Iterator[tuple[str, str, list[float]]]
# The values of every round, by row and server.
Table = dict[str, dict[str, list[list[float]]]]


def run(*command: str | Path) -> str:
    return subprocess.run(command, capture_output=True, text=True, timeout=TIMEOUT_SECONDS, check=True).stdout


def memory_mb(pid: int, field: str) -> float:
    """Reads a field of /proc/PID/status. A process that has exited has none, which counts as 0."""
    found = re.search(rf"{field}:\s+(\d+)", Path(f"/proc/{pid}/status").read_text())
    return int(found[1]) * 1024 / 1e6 if found else 0


class Cluster(cluster.Cluster):
    """A cluster that is loaded by etcd's `benchmark` and probed through the JSON gateway."""

    def call(self, member: int, method: str, body: object, timeout: float = TIMEOUT_SECONDS) -> dict[str, Any]:
        with contextlib.closing(http.client.HTTPConnection(self.client(member), timeout=timeout)) as connection:
            connection.request("POST", f"/v3/kv/{method}", json.dumps(body))
            response = connection.getresponse()
            if response.status != http.client.OK:
                raise ConnectionError(f"{method}: {response.read()!r}")
            return dict(json.load(response))

    def put(self, member: int, timeout: float = PROBE_TIMEOUT_SECONDS, key: bytes = b"probe") -> bool:
        try:
            self.call(member, "put", {"key": encode(key), "value": encode(key.ljust(VALUE_BYTES))}, timeout)
        except (OSError, http.client.HTTPException):
            time.sleep(POLL_SECONDS)
            return False
        return True

    def await_put(self, member: int) -> None:
        deadline = time.monotonic() + TIMEOUT_SECONDS
        while not self.put(member):
            if time.monotonic() > deadline:
                raise TimeoutError((self.directory / f"m{member}.log").read_text()[-2000:])

    def leader(self) -> int:
        # The base class exits the script if there is no leader. Here only the current part fails.
        self.await_put(0)
        return [float(self.status(member)["etcd_server_is_leader"]) for member in range(self.size)].index(1)

    def timed_start(self) -> float:
        began = time.monotonic()
        self.start_all()
        return time.monotonic() - began

    def cpu_seconds(self) -> float:
        # The ID that clock_getcpuclockid(3) returns. /proc counts in 10 ms ticks, which is too coarse.
        return sum(time.clock_gettime(~pid << 3 | 2) for pid in self.pids())

    def fill(self, keys: int) -> None:
        """Writes random values. `benchmark` repeats one value, which kelson would compress."""
        def write_batch(first: int) -> None:
            puts = [{"requestPut": {"key": encode(b"/fill/%09d" % key), "value": encode(os.urandom(VALUE_BYTES))}}
                    for key in range(first, min(first + BATCH_KEYS, keys))]
            self.call(0, "txn", {"success": puts})

        with ThreadPoolExecutor(4) as pool:
            list(pool.map(write_batch, range(0, keys, BATCH_KEYS)))

    def benchmark(self, arguments: str, clients: int) -> tuple[float, str]:
        """Runs `benchmark` at the leader. Returns all members' CPU time in µs, and the output."""
        endpoint = self.client(self.leader())
        before = self.cpu_seconds()
        output = run(self.load, *arguments.split(), f"--endpoints={endpoint}", "--precise",
                     f"--clients={clients}", f"--conns={min(clients, 10)}")
        if "Error distribution" in output:
            raise RuntimeError(output)
        return (self.cpu_seconds() - before) * 1e6, output

    def requests(self, arguments: str, clients: int, total: int) -> list[float]:
        cpu, output = self.benchmark(f"{arguments} --total={total}", clients)
        rate, p50, p99 = (float(output.split(label)[1].split()[0]) for label in ("Requests/sec:", "50% in", "99% in"))
        return [cpu / total, rate, p50 * 1000, p99 * 1000]


@dataclass
class Trial:
    """One part's run against one server. Its members are killed when `cleanup` closes."""

    server: str
    binary: Path
    directory: Path
    scale: float
    cleanup: contextlib.ExitStack

    def count(self, full: int) -> int:
        # `benchmark` prints no p99 for very few requests.
        return max(200, int(full * self.scale))

    def cluster(self, size: int, binary: Path | None = None) -> Cluster:
        members = Cluster(self.server, binary or self.binary, self.directory, compare.peer_tool("benchmark"), [], size)
        self.cleanup.callback(self.kill, members)
        return members

    @staticmethod
    def kill(members: Cluster) -> None:
        for member, process in enumerate(members.processes):
            if process:
                members.kill(member)


def puts_and_gets(trial: Trial, members: Cluster, table: str, total: int) -> Samples:
    members.requests(PUT, 100, trial.count(1000))  # Warm-up.
    for name, arguments in (("Get", "range probe"), ("Put", PUT)):
        yield table, f"{name}, 1 client", members.requests(arguments, 1, trial.count(total // 10))
        yield table, f"{name}, 100 clients", members.requests(arguments, 100, trial.count(total))


def one_member(trial: Trial) -> Samples:
    members = trial.cluster(1)
    yield "start", "First start, empty directory, s", [members.timed_start()]
    time.sleep(SETTLE_SECONDS)
    yield "footprint", "Resident memory, idle and empty, MB", [members.memory_bytes() / 1e6]
    yield from puts_and_gets(trial, members, "one", 15_000)
    streams, puts = trial.count(1000), 100
    cpu, _ = members.benchmark(f"watch-latency --streams={streams} --watchers-per-stream=1 --put-total={puts} "
                               f"--put-rate=50 --val-size={VALUE_BYTES}", 10)
    yield "watch", f"CPU per delivered event, {streams:,} watchers, µs", [cpu / streams / puts]


def three_members(trial: Trial) -> Samples:
    members = trial.cluster(3)
    members.start_all()
    yield from puts_and_gets(trial, members, "three", 10_000)
    leader = members.leader()
    began = time.monotonic()
    members.kill(leader)
    members.await_put((leader + 1) % 3)
    yield "failover", "`kill -9` of the leader to the next acknowledged put, s", [time.monotonic() - began]


def storage(trial: Trial) -> Samples:
    members, keys = trial.cluster(1), trial.count(200_000)
    members.start_all()
    members.fill(keys)
    time.sleep(SETTLE_SECONDS)
    yield "footprint", f"Resident memory, {keys:,} keys, MB", [members.memory_bytes() / 1e6]
    yield "footprint", "Peak resident memory while loading them, MB", [memory_mb(members.pids()[0], "VmHWM")]
    members.kill(0)
    data, snapshot = trial.directory / "m0", trial.directory / "snapshot"
    yield "footprint", f"Disk space, {keys:,} keys, MB", [int(run("du", "-sB1", data).split()[0]) / 1e6]
    yield "start", f"Restart after `kill -9`, {keys:,} keys, s", [members.timed_start()]
    members.stop()
    yield "start", f"Restart after a graceful stop, {keys:,} keys, s", [members.timed_start()]
    run(compare.peer_tool("etcdctl"), f"--endpoints={members.client(0)}", "snapshot", "save", snapshot)
    members.stop()

    tool = compare.peer_tool("etcdutl") if trial.server == "etcd" else trial.binary
    command = [str(tool), "snapshot", "restore", str(snapshot), f"--data-dir={trial.directory / 'restored'}"]
    peak, deadline = 0.0, time.monotonic() + TIMEOUT_SECONDS
    with subprocess.Popen(command, stdout=subprocess.DEVNULL, stderr=subprocess.DEVNULL) as restore:
        while restore.poll() is None and time.monotonic() < deadline:
            peak = max(peak, memory_mb(restore.pid, "RssAnon"))
            time.sleep(POLL_SECONDS)
        restore.kill()
    if restore.returncode != 0:
        raise subprocess.CalledProcessError(restore.returncode, command)
    yield "weak", f"Peak anonymous memory of `snapshot restore`, {keys:,} keys, MB", [peak]

    # etcd runs first in the first round. All later trials use a copy of that directory.
    etcd_data = trial.directory.parent / "etcd-data"
    if trial.server == "etcd" and not etcd_data.exists():
        shutil.copytree(data, etcd_data)
    shutil.rmtree(data)
    shutil.copytree(etcd_data, data)
    run("sync", *data.rglob("*"))
    members.flags = ["--migrate-from-etcd"] if trial.server == "kelson" else []
    yield "weak", f"First start on etcd's data directory, {keys:,} keys, s", [members.timed_start()]


async def relay(port: int, target_port: int) -> asyncio.Server:
    """Forwards connections between two loopback ports, with a delay in each direction."""
    async def copy(reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        def deliver(data: bytes) -> None:
            if not writer.is_closing():
                writer.write(data)

        with contextlib.closing(writer):
            while data := await reader.read(1 << 16):
                asyncio.get_running_loop().call_later(LINK_DELAY_SECONDS, deliver, data)
            await asyncio.sleep(LINK_DELAY_SECONDS)

    async def serve(reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        with contextlib.closing(writer), contextlib.suppress(OSError, asyncio.CancelledError):
            target_reader, target_writer = await asyncio.open_connection("127.0.0.1", target_port)
            await asyncio.gather(copy(reader, target_writer), copy(target_reader, writer))

    return await asyncio.start_server(serve, "127.0.0.1", port)


def link_delay(trial: Trial) -> Samples:
    members = trial.cluster(3)

    async def measure() -> float:
        with contextlib.ExitStack() as relays:
            for member, port in enumerate(compare.free_ports(3)):
                relays.callback((await relay(members.ports[3 + member], port)).close)
                members.flags = [f"--listen-peer-urls=http://127.0.0.1:{port}"]
                members.start(member)
            for member in range(3):
                await asyncio.to_thread(members.await_put, member)
            return (await asyncio.to_thread(members.requests, PUT, 16, trial.count(480)))[2]

    row = f"Put p50, 16 clients, {LINK_DELAY_SECONDS * 1000:g} ms peer link delay, ms"
    yield "weak", row, [asyncio.run(measure())]


def migration(trial: Trial) -> Samples:
    if trial.server == "etcd":
        return
    members, keys = trial.cluster(3, compare.etcd_binary()), trial.count(20_000)
    members.start_all()
    members.fill(keys)
    acknowledged: dict[bytes, float] = {}
    done = threading.Event()

    def write(member: int) -> None:
        sequence = itertools.count()
        while not done.wait(POLL_SECONDS):
            key = b"/live/%d/%d" % (member, next(sequence))
            if members.put(member, key=key):
                acknowledged[key] = time.monotonic()

    leader = members.leader()
    members.binary, members.flags = trial.binary, ["--migrate-from-etcd"]
    with ThreadPoolExecutor(3) as pool:
        began = time.monotonic()
        writers = pool.map(write, range(3))
        try:
            time.sleep(1)
            for step in (1, 2, 3):
                member = (leader + step) % 3
                members.kill(member)
                members.start(member)
                if step == 1:
                    # The first member has no quorum, so it stays unready. Give it time to import.
                    time.sleep(SETTLE_SECONDS)
                else:
                    members.await_put(member)
        finally:
            done.set()
        list(writers)
    times = sorted([began, *acknowledged.values(), time.monotonic()])
    lost = set()
    for member in range(3):
        records = members.call(member, "range", {"key": encode(b"/live/"), "range_end": encode(b"/live0")})["kvs"]
        stored = {record["key"]: record["value"] for record in records}
        lost |= {key for key in acknowledged if stored.get(encode(key)) != encode(key.ljust(VALUE_BYTES))}
    yield "migration", f"Longest write outage, {keys:,} keys, s", [max(b - a for a, b in itertools.pairwise(times))]
    yield "migration", "Writes acknowledged during the migration", [len(acknowledged)]
    yield "migration", "Acknowledged writes missing on any member", [len(lost)]
    if lost:
        raise RuntimeError(f"acknowledged writes were lost: {sorted(lost)[:10]}")


PARTS: list[Callable[[Trial], Samples]] = [one_member, three_members, storage, link_delay, migration]


def render(table: Table) -> str:
    """Formats medians. A table with one value per row also shows the range of the rounds."""
    number = compare.micros
    if not table:
        return "Not measured."
    if any(len(rounds[0]) > 1 for row in table.values() for rounds in row.values()):
        return compare.markdown(["Workload", "Server", *REQUEST_COLUMNS], [
            [name, server, *(number(statistics.median(column)) for column in zip(*rounds, strict=True))]
            for name, row in table.items() for server, rounds in sorted(row.items())])

    def cell(rounds: list[list[float]]) -> str:
        values = sorted(value for value, in rounds)
        spread = f" ({number(values[0])} to {number(values[-1])})" if values[0] != values[-1] else ""
        return number(statistics.median(values)) + spread

    servers = sorted({server for row in table.values() for server in row})
    return compare.markdown(["Measurement", *servers], [
        [name, *(cell(row[server]) if server in row else "not measured" for server in servers)]
        for name, row in table.items()])


def rewrite(page: Path, setup: str, tables: dict[str, Table]) -> None:
    """Replaces every marked block, so that no figure of an earlier run remains."""
    def block(found: re.Match[str]) -> str:
        text = setup if found[1] == "setup" else render(tables.get(found[1], {}))
        return f"<!-- report: {found[1]} -->\n\n{text}\n\n<!-- /report -->"

    page.write_text(re.sub(r"<!-- report: (\w+) -->.*?<!-- /report -->", block, page.read_text(), flags=re.DOTALL))


def describe_host(directory: Path) -> str:
    about = compare.surroundings(compare.etcd_binary())
    memory = os.sysconf("SC_PHYS_PAGES") * os.sysconf("SC_PAGE_SIZE") / 2**30
    file_system = run("df", "--output=fstype", directory).split()[-1]
    return (f"Hardware: {about['cores']} cores ({about['cpu']}), {memory:.0f} GiB of memory, {file_system}, "
            f"Linux {about['kernel'].split('-')[0]}. Compared with etcd {about['etcd'].split()[-1]}.")


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("kelson", type=Path, help="an optimised kelson binary")
    parser.add_argument("--minutes", type=float, default=6, help="time budget; one round always runs (6)")
    parser.add_argument("--scale", type=float, default=1, help="factor for the numbers of keys and requests (1)")
    parser.add_argument("--page", type=Path, default=compare.REPOSITORY / "docs/src/performance.md")
    parser.add_argument("--directory", type=Path, default=compare.REPOSITORY / "target", help="for the data (target/)")
    options = parser.parse_args()
    binaries = {"etcd": compare.etcd_binary(), "kelson": options.kelson.resolve()}
    for path in (options.kelson, options.page, *map(compare.peer_tool, ("benchmark", "etcdctl", "etcdutl"))):
        if not path.is_file():
            parser.error(f"no such file: {path}")
    tables: dict[str, Table] = defaultdict(lambda: defaultdict(lambda: defaultdict(list)))
    failures = ""
    began = time.monotonic()
    with compare.scratch(options, "report") as scratch:
        host = describe_host(scratch)
        for rounds in itertools.count(1):
            for part, server in itertools.product(PARTS, compare.in_turn(rounds - 1, SERVERS)):
                name = f"round {rounds}, `{part.__name__}`, {server}"
                compare.progress(name)
                with tempfile.TemporaryDirectory(dir=scratch) as directory, contextlib.ExitStack() as cleanup:
                    trial = Trial(server, binaries[server], Path(directory), options.scale, cleanup)
                    try:
                        for table, row, values in part(trial):
                            tables[table][row][server].append(values)
                    except Exception as error:
                        tool_output = getattr(error, "stderr", "")
                        LOGGER.exception("%s failed %s", name, tool_output)
                        failures += f"\n**Failed:** {name}."
                rewrite(options.page, f"{host} Rounds: {rounds}.{failures}", tables)
            if (time.monotonic() - began) * (rounds + 1) / rounds > options.minutes * 60:
                break
    sys.exit(failures.strip() or 0)


if __name__ == "__main__":
    main()
