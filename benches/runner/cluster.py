"""Adds delays, probes and timed starts to the launcher's members."""

import functools
import subprocess
from pathlib import Path

import launcher
from launcher import Json, encode, free_port

from . import host
from .slow_disk import SlowDisk

TIMEOUT_SECONDS = 60
# A request that is in flight during an election may never get a response, so probes retry early.
PROBE_TIMEOUT_SECONDS = 0.2
QUOTA_BYTES = 8 << 30


class Member(launcher.Member):
    def __init__(self, binary: Path, data: Path, link_ms: float, fsync_ms: float) -> None:
        super().__init__(binary, data, timeout_seconds=TIMEOUT_SECONDS, poll_seconds=host.POLL_SECONDS)
        self.listen_peer_port: int = free_port()
        self.advertised_port = free_port() if link_ms else self.listen_peer_port
        self.peer_url = f"http://127.0.0.1:{self.advertised_port}"
        self.disk = SlowDisk(fsync_ms)
        self.probe_seconds = PROBE_TIMEOUT_SECONDS + 4 * (link_ms + fsync_ms) / 1000
        self.quota_bytes = QUOTA_BYTES
        # The load generator's side of mutual TLS.
        self.load_flags: list[str] = []
        # A command prefix such as taskset. It must exec the server, so that the PID stays the same.
        self.prefix: list[str] = []

    @property
    def pid(self) -> int:
        assert self.process, "the member is not running"
        return self.process.pid

    def arguments(self) -> list[str]:
        return [f"--quota-backend-bytes={self.quota_bytes}", "--log-level=warn", *super().arguments()]

    def spawn(self, command: list[str]) -> subprocess.Popen[bytes]:
        spawn = functools.partial(super().spawn, [*self.prefix, *command])
        return self.disk.launch(spawn) if self.disk.delay_ms else spawn()

    def start(self) -> float:
        """Returns the seconds from the launch to the first acknowledged put."""
        return host.timed(self.launch) + host.timed(self.await_put)

    def put(self, key: str = "probe") -> Json:
        return self.call("kv/put", self.probe_seconds, key=encode(key), value=encode(key))

    def revision(self, timeout: float | None = None, *, serializable: bool = False) -> int:
        return int(self.call("kv/range", timeout, key=encode("probe"), serializable=serializable)["header"]["revision"])

    def await_put(self) -> None:
        self.wait(self.put)


def form(members: list[Member]) -> list[Member]:
    """Starts the members as one cluster. Returns them with the leader first."""
    for member in members:
        member.initial_cluster = members
        member.launch()
    for member in members:
        member.await_put()
    return sorted(members, key=Member.is_leader, reverse=True)
