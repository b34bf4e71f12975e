"""One round of one section against one server: creates its members and runs load against them."""

import contextlib
import json
import subprocess
import tempfile
import time
from collections.abc import Iterator
from dataclasses import dataclass
from pathlib import Path
from typing import Any

from . import binaries, host, perf, relay
from .cluster import Member
from .options import Options

WARM_UP_SECONDS = 0.3
# The load generator's JSON output, defined in benches/load/report.rs. Times are in µs.
Report = dict[str, Any]


@dataclass
class Trial:
    options: Options
    # "etcd", "kelson" or "before".
    server: str
    binary: Path
    directory: Path

    def scaled(self, count: int) -> int:
        return max(1, round(count * self.options.scale))

    def wants(self, row: str) -> bool:
        return self.options.match.lower() in row.lower()

    def link_delays(self, *defaults: float) -> tuple[float, ...]:
        return defaults if self.options.link_delay is None else (self.options.link_delay,)

    def settle(self, factor: float = 1) -> None:
        """Lets the background work of earlier writes finish."""
        time.sleep(factor * self.options.seconds)

    def tool(self, name: str) -> Path:
        """Returns this server's `etcdctl` or `etcdutl`, for the `snapshot` commands."""
        return binaries.etcd(name) if self.server == "etcd" else self.binary

    @contextlib.contextmanager
    def members(self, count: int, link_ms: float = 0, fsync_ms: float = 0) -> Iterator[list[Member]]:
        """Yields stopped members, and removes them afterwards. The command line overrides the delays."""
        (link_ms,) = self.link_delays(link_ms)
        fsync_ms = fsync_ms if self.options.fsync_delay is None else self.options.fsync_delay
        with tempfile.TemporaryDirectory(dir=self.directory) as directory, contextlib.ExitStack() as cleanup:
            members = [Member(self.binary, Path(directory, f"m{index}"), link_ms, fsync_ms) for index in range(count)]
            if link_ms:
                routes = {member.advertised_port: member.listen_peer_port for member in members}
                cleanup.enter_context(relay.running(routes, link_ms))
            for member in members:
                cleanup.callback(member.kill)
            yield members

    def generator(self, member: Member, arguments: str) -> contextlib.AbstractContextManager[subprocess.Popen[bytes]]:
        common = ["--json", "--incompressible", f"--endpoint={member.endpoint}", *member.load_flags]
        return host.background(self.options.load, *common, *arguments.split())

    def load(self, member: Member, arguments: str) -> Report:
        """Runs the load generator. Any failed request is an error."""
        with self.generator(member, arguments) as process:
            return dict(json.loads(host.output(process)))

    def once(self, member: Member, arguments: str) -> float:
        """Returns the seconds of a single step of a workload, without a warm-up."""
        return float(self.load(member, f"{arguments} --clients 1 --requests 1 --warm-up 0")["seconds"])

    def fill(self, member: Member, keys: int, arguments: str = "") -> Report:
        report = self.load(member, f"fill --keys {keys} {arguments}")
        if report["operations"] != keys:
            raise RuntimeError(f"the load generator timed out after {report['operations']:,} of {keys:,} keys")
        return report

    def measure(self, row: str, members: list[Member], arguments: str) -> Report:
        """Loads the first member for --seconds, and measures the CPU time of all."""
        pids = " ".join(f"--pid {member.pid}" for member in members)
        length = f"--seconds {self.options.seconds} --warm-up {WARM_UP_SECONDS}"
        with self.profiled(row, members):
            return self.load(members[0], f"{arguments} {length} {pids}")

    def profiled(self, row: str, members: list[Member]) -> contextlib.AbstractContextManager[None]:
        if self.options.command != "profile":
            return contextlib.nullcontext()
        return perf.recording(self.options.results / "profile", f"{self.server}: {row}", [m.pid for m in members])
