#!/usr/bin/env python3
"""Runs the load generator against etcd and kelson side by side and prints a Markdown table.

Both servers run at the same time, each with a fresh data directory on the same file system; each workload is run in
rounds, one server after the other, the first one alternating, and the medians are compared. What is compared is the
server's CPU time per operation, and latency. Every run is kept as JSON in target/bench-results/.

    benches/compare.py              about two minutes: the workloads that have a goal
    benches/compare.py --full       every workload, longer and in more rounds
    benches/compare.py --control    etcd against itself: how far equal servers differ on this machine
    benches/compare.py --before OLD kelson against an earlier build of itself
    benches/compare.py --memory     resident memory, disk and restarts instead, with plots: see memory.py

Needs only Python's standard library, cargo, and etcd 3.7.3.
"""

import argparse
import collections
import contextlib
import itertools
import json
import os
import platform
import random
import signal
import socket
import statistics
import subprocess
import sys
import tempfile
import time
import urllib.request
from collections.abc import Iterator
from dataclasses import dataclass, field
from pathlib import Path

REPOSITORY = Path(__file__).resolve().parent.parent
RESULTS = REPOSITORY / "target" / "bench-results"
ETCD_VERSION = "3.7.3"
LOG_BYTES = "bytes of the log"
START_TIMEOUT_SECONDS = 30
STOP_TIMEOUT_SECONDS = 20
# Between two looks whether a server answers; a restart is measured to about this.
PROBE_SECONDS = 0.02
RUN_TIMEOUT_SECONDS = 900
SMALL_KEYS = "10000"
BIG_KEYS = "400000"
BIG = ["--prefix", "/big/", "--keys", BIG_KEYS]

NO_ETCD = f"""\
no etcd binary in {{directory}}
To compare, get etcd {ETCD_VERSION} in one of these ways:
  - download etcd-v{ETCD_VERSION}-linux-amd64.tar.gz from https://github.com/etcd-io/etcd/releases
  - git clone --branch v{ETCD_VERSION} https://github.com/etcd-io/etcd && make -C etcd build
then put the file `etcd` into ~/.cache/kelson-peers, or name its directory in KELSON_ETCD_DIR.
"""


@dataclass(frozen=True)
class Workload:
    """One line of the table."""

    name: str
    arguments: list[str]
    # The figure compared: "cpu" per operation, "delivery" (CPU per delivered event), "p50".
    metric: str = "cpu"
    # The goal: kelson's figure is at most this share of etcd's; None = no goal.
    goal: float | None = None
    # Needs the big prefix.
    big: bool = False
    # Part of the short run.
    quick: bool = False
    # Cannot be repeated: run once, without a time limit.
    once: bool = False


WORKLOADS = [
    Workload("put, 100 clients", ["put"], goal=1 / 3, quick=True),
    Workload("put, 1 client", ["put-one-client"], metric="p50", goal=1.0, quick=True),
    Workload("put, 16 clients", ["put", "--clients", "16", "--conns", "4"]),
    Workload("put, 1,000 clients", ["put", "--clients", "1000", "--conns", "100"]),
    Workload("put, 1,000 a second", ["put", "--rate", "1000"]),
    Workload("put, in txns of 10", ["put-ten"]),
    Workload("CAS txn, 100 clients", ["txn-cas"]),
    Workload("Kubernetes' mix, 16 clients", ["kubernetes", "--clients", "16", "--conns", "16"]),
    Workload("Kubernetes' mix, 128 clients", ["kubernetes", "--clients", "128", "--conns", "64"]),
    Workload("linearizable get, 100 clients", ["get"], goal=1 / 2.5, quick=True),
    Workload("serializable get, 100 clients", ["get", "--serializable"]),
    Workload("page of 500 of 10,000 keys", ["page"]),
    Workload("event to 1,000 watchers, each a stream",
             ["watch-fan-out", "--streams", "1000", "--value-bytes", "1024"], metric="delivery", goal=1 / 5, quick=True),
    Workload("event to 1,000 watchers on 10 streams",
             ["watch-fan-out", "--streams", "10", "--value-bytes", "1024"], metric="delivery"),
    Workload("the same with prev_kv",
             ["watch-fan-out", "--streams", "10", "--value-bytes", "1024", "--prev-kv"], metric="delivery"),
    Workload("put, 10,000 watched keys", ["put-watched"]),
    Workload("put, 10,000 watched prefixes", ["watch-prefixes"]),
    Workload("lease grant + revoke", ["lease-cycle"]),
    Workload("keep-alive", ["keep-alive"]),
    Workload("fill 400,000 keys", ["fill", *BIG], big=True, quick=True, once=True),
    Workload("page of 500 of 400,000 keys", ["page", *BIG], goal=1 / 50, big=True, quick=True),
    Workload("next page of 500 of 400,000 keys", ["page-next", *BIG], big=True),
    Workload("count of 400,000 keys", ["count", *BIG], goal=1 / 50, big=True, quick=True),
    Workload("range of 400,000 keys", ["range-full", *BIG, "--clients", "1"], big=True),
]


@dataclass
class Server:
    """A running server."""

    label: str
    binary: Path
    directory: Path
    process: subprocess.Popen | None = None
    port: int = 0
    peer_port: int = 0
    name: str = "bench"
    # The members whom it joins, each as `NAME=URL`.
    others: list[str] = field(default_factory=list)
    # What it is started by; that becomes the server, so that its id is the server's.
    launcher: list[str] = field(default_factory=list)
    runs: dict[str, list[dict]] = field(default_factory=dict)
    quota_bytes: int = 8 << 30
    # What shows that it answers.
    probe: list[str] = field(default_factory=lambda: ["put"])
    flags: list[str] = field(default_factory=list)

    @property
    def endpoint(self) -> str:
        return f"127.0.0.1:{self.port}"

    def peer(self) -> str:
        """Its URL for other members. Its ports are chosen when they are first needed, and stay."""
        if not self.port:
            self.port, self.peer_port = free_ports(2)
        return f"http://127.0.0.1:{self.peer_port}"

    def launch(self) -> None:
        """Starts it, and returns at once."""
        peer = self.peer()
        client = f"http://{self.endpoint}"
        with open(self.directory / "server.log", "wb") as log:
            self.process = subprocess.Popen(
                [*self.launcher, str(self.binary), "--name", self.name, "--data-dir", str(self.directory / "data"),
                 "--listen-client-urls", client, "--advertise-client-urls", client,
                 "--listen-peer-urls", peer, "--initial-advertise-peer-urls", peer,
                 "--initial-cluster", ",".join([*self.others, f"{self.name}={peer}"]), "--log-level", "warn",
                 "--quota-backend-bytes", str(self.quota_bytes), *self.flags],
                stdout=log, stderr=subprocess.STDOUT, stdin=subprocess.DEVNULL)

    def start(self, load: Path) -> None:
        """Starts it, and returns once it has answered."""
        self.launch()
        deadline = time.monotonic() + START_TIMEOUT_SECONDS
        probe = [str(load), "--endpoint", self.endpoint, "--requests", "1", "--warm-up", "0", *self.probe]
        while subprocess.run(probe, capture_output=True, timeout=60, check=False).returncode != 0:
            if self.process.poll() is not None:
                sys.exit(f"{self.label} ended with code {self.process.returncode}:\n{self.log_tail()}")
            if time.monotonic() > deadline:
                sys.exit(f"{self.label} did not answer within {START_TIMEOUT_SECONDS} s:\n{self.log_tail()}")
            time.sleep(PROBE_SECONDS)

    def log_tail(self) -> str:
        text = (self.directory / "server.log").read_text(errors="replace")
        return "\n".join(text.splitlines()[-15:])

    def stop(self) -> None:
        """Ends it, and waits."""
        if self.process is None or self.process.poll() is not None:
            return
        self.process.send_signal(signal.SIGTERM)
        try:
            self.process.wait(STOP_TIMEOUT_SECONDS)
        except subprocess.TimeoutExpired:
            self.process.kill()
            self.process.wait()

    def kill(self) -> None:
        self.process.kill()
        self.process.wait()

    def run(self, load: Path, workload: Workload, seconds: float, seed: int) -> dict:
        """One run of a workload; keeps and returns its report."""
        length = [] if workload.once else ["--seconds", str(seconds)]
        before = self.spent()
        report = self.report(load, "--seed", str(seed), *arguments(workload), *length, timeout=RUN_TIMEOUT_SECONDS)
        report["spent"] = {name: now - before.get(name, 0) for name, now in self.spent().items()}
        self.runs.setdefault(workload.name, []).append(report)
        return report

    def spent(self) -> dict[str, int]:
        """Nanoseconds of CPU so far by the names of the threads that live, and bytes written by the log's."""
        spent = collections.Counter()
        for task in Path(f"/proc/{self.process.pid}/task").iterdir():
            with contextlib.suppress(OSError):
                name = (task / "comm").read_text().strip()
                spent[name] += int((task / "schedstat").read_text().split()[0])
                if name == "log":
                    spent[LOG_BYTES] += int((task / "io").read_text().split("wchar:")[1].split()[0])
        return spent

    def report(self, load: Path, *arguments: str, timeout: float | None = None) -> dict:
        """One run of the load generator; returns its report."""
        command = [str(load), "--json", "--endpoint", self.endpoint, "--pid", str(self.process.pid), *arguments]
        done = subprocess.run(command, capture_output=True, text=True, timeout=timeout, check=False)
        if done.returncode != 0:
            sys.exit(f"{' '.join(arguments)} on {self.label} failed: {done.stdout.strip()} {done.stderr.strip()}\n"
                     f"{self.log_tail()}")
        return json.loads(done.stdout)


def arguments(workload: Workload) -> list[str]:
    if workload.arguments == ["put-ten"]:
        # As many keys as keep the run within a few seconds; the figure is per put.
        return ["fill", "--batch", "10", "--clients", "16", "--conns", "4", "--keys", "100000", "--prefix", "/ten/"]
    return workload.arguments


# Below those that Linux gives to connections, which one server may make before the next one listens. None is given twice in a row.
PORTS = itertools.cycle(random.sample(range(20_000, 30_000), 10_000))


def free_ports(count: int) -> list[int]:
    def is_free(port: int) -> bool:
        with socket.socket() as probe, contextlib.suppress(OSError):
            probe.bind(("127.0.0.1", port))
            return True
        return False

    ports = list(itertools.islice(filter(is_free, itertools.islice(PORTS, 10_000)), count))
    if len(ports) < count:
        sys.exit("there are no free ports between 20000 and 30000")
    return ports


def metrics(endpoint: str) -> dict[str, str]:
    """What a server's metrics say of it."""
    with urllib.request.urlopen(f"http://{endpoint}/metrics", timeout=5) as page:
        lines = page.read().decode().splitlines()
    return dict(line.rsplit(" ", 1) for line in lines if " " in line and not line.startswith("#"))


def revision(endpoint: str) -> int:
    """The newest one that a server has applied."""
    return int(float(metrics(endpoint)["etcd_debugging_mvcc_current_revision"]))


def figure(workload: Workload, report: dict) -> float:
    """The compared figure of one run, in µs."""
    if workload.metric == "p50":
        return report["latency"]["p50"]
    if workload.metric == "delivery":
        return report["deliveries"]["server_cpu_per_delivery"]
    return report["server"]["cpu_per_operation"]


def cpu(workload: Workload, report: dict) -> float:
    if workload.metric == "delivery":
        return report["deliveries"]["server_cpu_per_delivery"]
    return report["server"]["cpu_per_operation"]


def latency(workload: Workload, reports: list[dict]) -> str:
    sources = [report["deliveries"] if workload.metric == "delivery" else report for report in reports]
    p50 = statistics.median(source["latency"]["p50"] for source in sources)
    p99 = statistics.median(source["latency"]["p99"] for source in sources)
    return f"{milliseconds(p50)} / {milliseconds(p99)}"


def milliseconds(micros: float) -> str:
    return f"{micros / 1000:.3g}"


def micros(value: float) -> str:
    return f"{value:,.0f}" if value >= 100 else f"{value:.3g}"


def share(value: float) -> str:
    return f"1/{micros(1 / value)}" if 0 < value < 1 else f"{value:.2f}"


def verdict(found: float, goal: float) -> str:
    return "met" if found <= goal else "**missed**"


def in_turn(turn: int, servers: list) -> list:
    """Who goes first changes from round to round."""
    first = turn % len(servers)
    return servers[first:] + servers[:first]


def markdown(head: list[str], rows: list[list[str]]) -> str:
    """A table with names in its first column, and figures in the others."""
    lines = [f"| {' | '.join(cells)} |" for cells in (head, *rows)]
    return "\n".join([lines[0], "|---|" + "---:|" * (len(head) - 1), *lines[1:]])


def progress(text: str) -> None:
    sys.stderr.write(f"{time.strftime('%H:%M:%S')} {text}\n")


def table(first: Server, second: Server, workloads: list[Workload], goals: bool) -> str:
    a, b = first.label, second.label
    lines = [
        f"| workload | {a} CPU µs | {b} CPU µs | ratio (rounds) | goal | {a} p50 / p99 ms | {b} p50 / p99 ms "
        f"| {a} MB | {b} MB |",
        "|---|---:|---:|---:|---|---:|---:|---:|---:|",
    ]
    for workload in workloads:
        if workload.name not in first.runs or workload.name not in second.runs:
            continue
        one, two = first.runs[workload.name], second.runs[workload.name]
        ratios = [figure(workload, y) / max(figure(workload, x), 1e-9) for x, y in zip(one, two)]
        medians = [statistics.median(figure(workload, report) for report in runs) for runs in (one, two)]
        ratio = medians[1] / max(medians[0], 1e-9)
        goal = ""
        if goals and workload.goal is not None:
            goal = f"{'p50 ' if workload.metric == 'p50' else ''}≤ {share(workload.goal)}: {verdict(ratio, workload.goal)}"
        memory = [max(report["server"]["memory_bytes"] for report in runs) / 1e6 for runs in (one, two)]
        cpus = [statistics.median(cpu(workload, report) for report in runs) for runs in (one, two)]
        lines.append(
            f"| {workload.name} | {micros(cpus[0])} | {micros(cpus[1])} "
            f"| {share(ratio)} ({share(min(ratios))} to {share(max(ratios))}) | {goal} "
            f"| {latency(workload, one)} | {latency(workload, two)} | {memory[0]:.0f} | {memory[1]:.0f} |")
    return "\n".join(lines)


def parts_table(servers: list[Server]) -> str:
    """Of two builds of kelson, medians an operation: the checkpoint's CPU, that of all else, and what is written to the log."""
    lines = ["| workload | build | checkpoint µs | other threads µs | log bytes |", "|---|---|---:|---:|---:|"]
    for workload in WORKLOADS:
        for server in (server for server in servers if workload.name in server.runs):
            rounds = []
            for report in server.runs[workload.name]:
                spent, whole = report["spent"], cpu(workload, report)
                # What was spent has the warm-up in it, which the operations have not.
                each = whole / max(sum(spent.values()) - spent.get(LOG_BYTES, 0), 1)
                checkpoint = spent.get("checkpoint", 0) * each
                rounds.append((checkpoint, whole - checkpoint, spent.get(LOG_BYTES, 0) * each * 1000))
            medians = " | ".join(f"{statistics.median(column):.1f}" for column in zip(*rounds))
            lines.append(f"| {workload.name} | {server.label} | {medians} |")
    return "\n".join(lines)


def built(command: list[str], target: str) -> Path:
    """Runs cargo and returns the executable of a target."""
    done = subprocess.run(["cargo", *command, "--message-format=json-render-diagnostics"], cwd=REPOSITORY,
                          stdout=subprocess.PIPE, text=True, check=False)
    if done.returncode != 0:
        sys.exit(f"cargo {' '.join(command)} failed")
    for line in done.stdout.splitlines():
        message = json.loads(line)
        if message.get("executable") and message.get("target", {}).get("name") == target:
            return Path(message["executable"])
    sys.exit(f"cargo built no {target}")


def etcd_binary() -> Path:
    directory = Path(os.environ.get("KELSON_ETCD_DIR") or os.environ.get("KELSON_PEERS")
                     or Path.home() / ".cache" / "kelson-peers")
    binary = directory / "etcd"
    if not binary.is_file():
        sys.exit(NO_ETCD.format(directory=directory))
    return binary


def peer_tool(name: str) -> Path:
    """A program that comes with etcd."""
    tool = etcd_binary().with_name(name)
    if not tool.is_file():
        sys.exit(f"no {name} in {tool.parent}: it is in the same archive as etcd")
    return tool


def command_line(doc: str, keeps: bool = False) -> argparse.ArgumentParser:
    """The options that all scripts have; `keeps` is for those that keep results."""
    parser = argparse.ArgumentParser(description=doc, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--kelson", type=Path, help="a built kelson, instead of building it")
    parser.add_argument("--load", type=Path, help="a built load generator, instead of building it")
    parser.add_argument("--directory", type=Path, default=REPOSITORY / "target", help="where data directories are made (target/)")
    if keeps:
        parser.add_argument("--results", type=Path, default=RESULTS, help="where runs and plots are kept (target/bench-results/)")
    return parser


def kelson_binary(options: argparse.Namespace) -> Path:
    return options.kelson or built(["build", "--release", "--bin", "kelson"], "kelson")


def load_binary(options: argparse.Namespace) -> Path:
    return options.load or built(["bench", "--bench", "load", "--no-run"], "load")


@contextlib.contextmanager
def scratch(options: argparse.Namespace, name: str) -> Iterator[Path]:
    """A directory for the servers' data, which is gone afterwards. SIGTERM leaves all `with` and `finally` in good order."""
    signal.signal(signal.SIGTERM, lambda *_: sys.exit("told to end"))
    options.directory.mkdir(parents=True, exist_ok=True)
    with tempfile.TemporaryDirectory(prefix=f"{name}-", dir=options.directory, ignore_cleanup_errors=True) as directory:
        yield Path(directory)


def keep(options: argparse.Namespace, name: str, text: str) -> None:
    """Writes a file among the results."""
    options.results.mkdir(parents=True, exist_ok=True)
    (options.results / name).write_text(text)
    progress(f"kept: {options.results / name}")


def keep_run(options: argparse.Namespace, kind: str, about: dict, **run: object) -> None:
    """Writes a run as JSON, under the time at which it began."""
    stamp = about["started"].replace("-", "").replace(":", "")
    keep(options, f"{stamp}-{kind}.json", json.dumps({"about": about, **run}, indent=1, ensure_ascii=False) + "\n")


def first_line(command: list[str]) -> str:
    try:
        done = subprocess.run(command, capture_output=True, text=True, cwd=REPOSITORY, timeout=30, check=False)
    except OSError:
        return ""
    return (done.stdout.splitlines() or [""])[0].strip()


def surroundings(etcd: Path) -> dict:
    model = next((line.split(":", 1)[1].strip() for line in Path("/proc/cpuinfo").read_text().splitlines()
                  if line.startswith("model name")), "")
    return {
        "started": time.strftime("%Y-%m-%dT%H:%M:%SZ", time.gmtime()),
        "commit": first_line(["git", "rev-parse", "--short", "HEAD"]),
        "etcd": first_line([str(etcd), "--version"]),
        "cpu": model,
        "cores": os.cpu_count(),
        "kernel": platform.release(),
        "load_average": os.getloadavg()[0],
    }


def headline(about: dict) -> str:
    return f"{about['etcd']}; commit {about['commit']}; {about['cores']} cores, {about['cpu']}; load average {about['load_average']:.1f}"


def parse_arguments() -> argparse.Namespace:
    parser = command_line(__doc__, keeps=True)
    parser.add_argument("--full", action="store_true", help="every workload, 5 rounds of 5 s")
    parser.add_argument("--control", action="store_true", help="etcd against itself")
    parser.add_argument("--memory", action="store_true", help="resident memory, disk and restarts instead of CPU; has a --help of its own")
    parser.add_argument("--rounds", type=int, help="rounds of each workload (3; --full 5)")
    parser.add_argument("--seconds", type=float, help="length of one run (2; --full 5)")
    parser.add_argument("--only", action="append", metavar="TEXT", help="only workloads whose name has TEXT in it")
    parser.add_argument("--before", type=Path, help="an earlier build of kelson, to compare with instead of etcd")
    return parser.parse_args()


def chosen(options: argparse.Namespace) -> list[Workload]:
    workloads = [workload for workload in WORKLOADS if options.full or options.only or workload.quick]
    if options.only:
        named = [workload for workload in workloads if any(text in workload.name for text in options.only)]
        fill = [workload for workload in workloads if workload.once and any(one.big for one in named)]
        workloads = [workload for workload in workloads if workload in named or workload in fill]
    return workloads


def measure(options: argparse.Namespace, load: Path, servers: list[Server]) -> None:
    """All rounds of all workloads: first those on few keys, then those on the big prefix."""
    rounds = options.rounds or (5 if options.full else 3)
    seconds = options.seconds or (5 if options.full else 2)
    workloads = chosen(options)
    fill = Workload("fill", ["fill", "--keys", SMALL_KEYS], once=True)
    for server in servers:
        server.start(load)
        server.run(load, fill, seconds, seed=0)
    for big in (False, True):
        for turn in range(rounds):
            for workload in workloads:
                if workload.big != big or (workload.once and turn > 0):
                    continue
                for server in in_turn(turn, servers):
                    report = server.run(load, workload, seconds, seed=turn + 1)
                    print(f"round {turn + 1}/{1 if workload.once else rounds}: {workload.name}, {server.label}: "
                          f"{micros(figure(workload, report))} µs", file=sys.stderr)


def main() -> None:
    if "--memory" in sys.argv:
        # That script uses this one.
        script = str(Path(__file__).with_name("memory.py"))
        os.execv(sys.executable, [sys.executable, script, *(word for word in sys.argv[1:] if word != "--memory")])
    options = parse_arguments()
    etcd, load = etcd_binary(), load_binary(options)
    candidate = ("etcd again", etcd) if options.control else ("kelson", kelson_binary(options))
    binaries = [("before", options.before) if options.before else ("etcd", etcd), candidate]
    about = surroundings(etcd)
    with scratch(options, "compare") as directory:
        servers = [Server(label, binary, Path(tempfile.mkdtemp(dir=directory))) for label, binary in binaries]
        try:
            measure(options, load, servers)
        finally:
            for server in servers:
                server.stop()
    about["load_average_after"] = os.getloadavg()[0]
    kind = "control" if options.control else "before" if options.before else "full" if options.full else "quick"
    keep_run(options, kind, about, servers={server.label: server.runs for server in servers})
    print(f"{headline(about)} before, {about['load_average_after']:.1f} after\n")
    print(table(servers[0], servers[1], WORKLOADS, goals=not (options.control or options.before)))
    if options.before:
        print(f"\n{parts_table(servers)}")


if __name__ == "__main__":
    main()
