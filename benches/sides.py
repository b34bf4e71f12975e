"""The servers that `side-by-side` compares, and one run of a row against one of them."""

import argparse
import contextlib
import re
import shutil
import statistics
import subprocess
import tempfile
import time
from collections.abc import Iterator
from pathlib import Path

import compare
from cluster import TICKS, Cluster, Failed
from rows import ALL, FOLLOWER, Row

QUANTILES = ["p50", "p99", "p99_9"]
WARM_UP_SHARE = 0.15
# Work that is bounded by a count has so many operations for each second that a run should last.
TXNS_PER_SECOND, STMS_PER_SECOND = 6000, 1500
QUIET_SECONDS = 0.1
# kelson's checkpoint follows its log once a second.
BACKGROUND_SECONDS = 1.2
# Behind a filling of so many bytes it writes a snapshot, when it has been quiet for two or three seconds. Of ten million keys that takes a minute.
LARGE_BYTES, LULL_SECONDS, REST_SECONDS_MAX = 32 << 20, 4, 300


class Side(Cluster):
    """Members that were started here."""

    def __init__(self, label: str, binary: Path, directory: Path, options: argparse.Namespace, size: int):
        super().__init__(label, binary, directory, options.load, [], size)
        self.options = options
        # The keys below each prefix that was filled.
        self.filled: dict[str, int] = {}
        # Where that has failed, which may have taken long.
        self.unfilled: set[str] = set()

    def scaled(self, count: int) -> int:
        """As many as a page and the clients need stay."""
        return max(int(count * self.options.scale), min(count, 500))

    def await_quiet(self, seconds_max: float, lasting: float = QUIET_SECONDS) -> None:
        """What it does in the background is not to delay whoever is measured next."""
        quiet = 0
        for _ in range(int(seconds_max / QUIET_SECONDS)):
            before = self.cpu_seconds()
            time.sleep(QUIET_SECONDS)
            quiet = quiet + 1 if self.cpu_seconds() - before < 2.5 / TICKS else 0
            if quiet >= round(lasting / QUIET_SECONDS):
                return

    def await_background(self) -> None:
        """What a filling, or another row, has left to do is not to be charged to the next one."""
        time.sleep(BACKGROUND_SECONDS if self.options.scale == 1 else 0)
        self.await_quiet(30)

    def members_for(self, row: Row) -> list[int]:
        if self.size == 1 or row.where == ALL:
            return list(range(self.size))
        return [(self.leader() + (row.where == FOLLOWER)) % self.size]

    def data_for(self, row: Row, member: int) -> list[str]:
        """The generator's options for a row's keys, which are put there if they are not."""
        data = row.work.data
        prefix, keys = f"{self.options.prefix}/{data.name}/{member if data.is_private else 0}/", self.scaled(data.keys)
        arguments = ["--prefix", prefix, "--value-bytes", str(data.value_bytes), *(["--keys", str(keys)] if keys else [])]
        if prefix in self.unfilled:
            raise Failed(f"{self.label} could not be filled before")
        if data.is_filled and self.filled.get(prefix) != keys:
            self.unfilled.add(prefix)
            compare.progress(f"{self.label}: filling {keys:,} keys of {data.value_bytes} B")
            if self.generate([(member, ["fill", *arguments])])[0]["operations"] != keys:
                raise Failed(f"{self.label} did not take {keys:,} keys before the generator's time was over")
            self.unfilled.remove(prefix)
            self.filled[prefix] = keys
            self.await_background()
            if keys * data.value_bytes >= LARGE_BYTES:
                self.await_quiet(REST_SECONDS_MAX, LULL_SECONDS)
        return arguments

    def work_for(self, row: Row, seed: int, warm_up_share: float = WARM_UP_SHARE) -> list[tuple[int, list[str]]]:
        """A generator for each member that has clients; all read the CPU time of all members."""
        work, members, seconds = row.work, self.members_for(row), self.options.seconds
        generators = []
        for place, member in enumerate(members):
            clients, conns = (max(len(range(place, count, len(members))), 1) for count in (work.clients, work.conns))
            arguments = [*work.command.split(), *self.data_for(row, member), "--clients", str(clients), "--conns", str(conns),
                         "--seconds", str(seconds), "--warm-up", str(seconds * warm_up_share), "--seed", str(seed * self.size + member),
                         *(f"--pid={pid}" for pid in self.pids())]
            if work.command.startswith("fill"):
                arguments += ["--keys", str(int(TXNS_PER_SECOND * seconds / len(members)) * work.operations_each)]
            if work.rate:
                arguments += ["--rate", str(work.rate / len(members))]
            if work.watchers:
                # Those of one prefix are all at each member, and those with a key each are shared out.
                arguments += ["--watchers", str(self.scaled(work.watchers) // (1 if work.is_events else len(members)))]
            generators.append((member, arguments))
        return generators

    def measure(self, row: Row, seed: int, warm_up_share: float = WARM_UP_SHARE) -> dict[str, float]:
        """One run: `operations`, their `rate`, the `cpu` of all members for one, and the quantiles of latency; times in µs."""
        if row.work.command == "stm":
            found = self.stm(row)
        else:
            found = summary(self.generate(self.work_for(row, seed, warm_up_share)), row.work.is_events, row.work.operations_each)
        self.await_quiet(3)
        return found

    def stm(self, row: Row) -> dict[str, float]:
        """By etcd's own tool, for it is its client's library that makes these transactions. Connecting is in the CPU time."""
        tool, total = compare.etcd_binary().with_name("benchmark"), int(STMS_PER_SECOND * self.options.seconds)
        if not tool.is_file():
            raise Failed(f"no {tool}: `go build ./tools/benchmark` in etcd's source makes it")
        before = self.cpu_seconds()
        done = subprocess.run(
            [tool, "stm", "--endpoints", ",".join(map(self.client, self.members_for(row))), "--clients", str(row.work.clients),
             "--conns", str(row.work.conns), "--keys", "1000", "--keys-per-txn", "2", "--val-size", "256",
             "--total", str(total), "--precise"], capture_output=True, text=True, timeout=compare.RUN_TIMEOUT_SECONDS, check=False)
        spent = self.cpu_seconds() - before
        if done.returncode != 0 or "Error distribution" in done.stdout:
            raise Failed(f"STM on {self.label} failed: {done.stdout[-500:]} {done.stderr[-500:]}")
        latency = {f"p{share.replace('.', '_')}": float(seconds) * 1e6 for share, seconds in re.findall(r"([\d.]+)% in (\S+) secs", done.stdout)}
        return {"operations": total, "rate": float(re.search(r"Requests/sec:\s+(\S+)", done.stdout)[1]), "cpu": spent * 1e6 / total,
                **{quantile: latency[quantile] for quantile in QUANTILES if quantile in latency}}


class Guest(Side):
    """Somebody else's server, which runs already. Nothing is written there but below the run's prefix."""

    def __init__(self, text: str, options: argparse.Namespace):
        label, _, rest = text.partition("=")
        words = [word.removeprefix("http://") for word in rest.split(",")]
        self.endpoints, self.known_pids = [word for word in words if not word.isdigit()], [int(word) for word in words if word.isdigit()]
        if label in ("etcd", "kelson") or len(self.endpoints) not in (1, 3) or not all(":" in one for one in self.endpoints):
            raise SystemExit(f"--also {text}: takes a name of its own, and one or three endpoints, as NAME=127.0.0.1:2379,PID")
        super().__init__(label, Path(), Path(), options, len(self.endpoints))

    def client(self, member: int) -> str:
        return self.endpoints[member]

    def pids(self) -> list[int]:
        return self.known_pids

    def start_all(self) -> None:
        pass

    def leader(self) -> int:
        for member in range(self.size):
            with contextlib.suppress(OSError):
                if float(self.status(member).get("etcd_server_is_leader", 0)) == 1:
                    return member
        raise Failed(f"the metrics of {self.label} do not say who leads")

    def stm(self, row: Row) -> dict[str, float]:
        raise Failed(f"STM is not run on {self.label}: its keys have no prefix")

    def stop(self) -> None:
        command = [self.options.kelson, "ctl", "--endpoints", self.client(0), "--command-timeout", "600s", "del", "--prefix", f"{self.options.prefix}/"]
        if subprocess.run(command, capture_output=True, check=False).returncode != 0:
            compare.progress(f"{self.label} still has the keys below {self.options.prefix}/")


def summary(reports: list[dict], is_events: bool = False, operations_each: int = 1) -> dict[str, float]:
    """Of generators that ran at the same time: the median of their p50, and the largest of the other quantiles."""
    counts = [(report["deliveries"]["count"] if is_events else report["operations"]) / operations_each for report in reports]
    latencies = [(report["deliveries"] if is_events else report)["latency"] for report in reports]
    found = {"operations": sum(counts), "rate": sum(count / report["seconds"] for count, report in zip(counts, reports)),
             "p50": statistics.median(latency["p50"] for latency in latencies),
             **{quantile: max(latency[quantile] for latency in latencies) for quantile in QUANTILES[1:]}}
    # Each has seen what all members spent while it ran; the one that ran longest has seen all the work.
    longest = max(reports, key=lambda report: report["seconds"])
    if "server" in longest:
        found["cpu"] = longest["server"]["cpu_per_operation"] * longest["operations"] / sum(counts)
    return found


@contextlib.contextmanager
def started(options: argparse.Namespace, directory: Path, members: int) -> Iterator[list[Side]]:
    """New clusters of etcd and kelson, and the guests that have so many members."""
    own = Path(tempfile.mkdtemp(dir=directory))
    with contextlib.ExitStack() as running:
        running.callback(shutil.rmtree, own, ignore_errors=True)
        sides = [Side(label, binary, own / label, options, members) for label, binary in options.binaries.items()]
        for side in sides:
            side.directory.mkdir()
        sides += [guest for guest in (Guest(text, options) for text in options.also) if guest.size == members]
        for side in sides:
            running.callback(side.stop)
            side.start_all()
        yield sides
