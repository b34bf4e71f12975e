"""Starts, stops and probes the members of an etcd or kelson cluster on loopback."""

import base64
import contextlib
import http.client
import json
import ssl
import subprocess
import time
from collections.abc import Callable
from pathlib import Path
from typing import Any
from urllib.parse import urlsplit

from . import host
from .slow_disk import SlowDisk

TIMEOUT_SECONDS = 60
# A request that is in flight during an election may never get a response, so probes retry early.
PROBE_TIMEOUT_SECONDS = 0.2
QUOTA_BYTES = 8 << 30
REQUEST_ERRORS = (OSError, http.client.HTTPException)


def encode(text: str) -> str:
    return base64.b64encode(text.encode()).decode()


class Member:
    """One server process. Changes to its attributes take effect at the next start."""

    def __init__(self, binary: Path, data: Path, link_ms: float, fsync_ms: float) -> None:
        self.binary, self.data, self.log = binary, data, data.with_suffix(".log")
        self.endpoint = f"127.0.0.1:{host.free_port()}"
        self.peer_port = host.free_port()
        self.advertised_port = host.free_port() if link_ms else self.peer_port
        self.peer_url = f"http://127.0.0.1:{self.advertised_port}"
        self.disk = SlowDisk(fsync_ms)
        self.timeout_seconds: float = TIMEOUT_SECONDS
        self.probe_seconds = PROBE_TIMEOUT_SECONDS + 4 * (link_ms + fsync_ms) / 1000
        self.quota_bytes = QUOTA_BYTES
        self.initial_cluster = [self]
        self.flags: list[str] = []
        # The client's side of mutual TLS, for probes and for the load generator.
        self.tls: ssl.SSLContext | None = None
        self.load_flags: list[str] = []
        # A command prefix such as taskset. It must exec the server, so that the PID stays the same.
        self.launcher: list[str] = []
        self.process: subprocess.Popen[bytes] | None = None

    @property
    def pid(self) -> int:
        assert self.process, "the member is not running"
        return self.process.pid

    def identity_flags(self) -> list[str]:
        """Returns the flags that the server and `snapshot restore` share."""
        return [
            f"--name={self.data.name}",
            f"--data-dir={self.data}",
            f"--initial-advertise-peer-urls={self.peer_url}",
            "--initial-cluster=" + ",".join(f"{peer.data.name}={peer.peer_url}" for peer in self.initial_cluster),
        ]

    def launch(self) -> None:
        client_url = f"{'https' if self.tls else 'http'}://{self.endpoint}"
        command = [
            *self.launcher,
            str(self.binary),
            *self.identity_flags(),
            f"--listen-client-urls={client_url}",
            f"--advertise-client-urls={client_url}",
            f"--listen-peer-urls={urlsplit(self.peer_url).scheme}://127.0.0.1:{self.peer_port}",
            f"--quota-backend-bytes={self.quota_bytes}",
            "--log-level=warn",
            *self.flags,
        ]

        def spawn() -> subprocess.Popen[bytes]:
            with self.log.open("ab") as log:
                return subprocess.Popen(command, stdin=subprocess.DEVNULL, stdout=log, stderr=log)

        self.process = self.disk.launch(spawn) if self.disk.delay_ms else spawn()

    def start(self) -> float:
        """Returns the seconds from the launch to the first acknowledged put."""
        return host.timed(self.launch) + host.timed(self.await_put)

    def stop(self) -> None:
        if self.process:
            self.process.terminate()
            self.process.wait(self.timeout_seconds)
            self.process = None

    def kill(self) -> None:
        if self.process:
            self.process.kill()
            self.process.wait()
            self.process = None

    def call(self, method: str, timeout: float | None = None, **request: object) -> dict[str, Any]:
        """Sends a request to the JSON gateway."""
        timeout = timeout or self.timeout_seconds
        connection = (
            http.client.HTTPSConnection(self.endpoint, timeout=timeout, context=self.tls)
            if self.tls
            else http.client.HTTPConnection(self.endpoint, timeout=timeout)
        )
        with contextlib.closing(connection):
            connection.request("POST", f"/v3/{method}", json.dumps(request).encode())
            response = connection.getresponse()
            if response.status != http.client.OK:
                raise ConnectionError(f"{method}: {response.read()!r}")
            return dict(json.load(response))

    def put(self, key: str = "probe") -> dict[str, Any]:
        return self.call("kv/put", self.probe_seconds, key=encode(key), value=encode(key))

    def revision(self, timeout: float | None = None, *, serializable: bool = False) -> int:
        return int(self.call("kv/range", timeout, key=encode("probe"), serializable=serializable)["header"]["revision"])

    def is_leader(self) -> bool:
        status = self.call("maintenance/status")
        return bool(status.get("leader") == status["header"]["member_id"])

    def wait(self, condition: Callable[[], object]) -> None:
        """Polls until `condition` holds, retrying failed requests. Fails if the member exits."""
        deadline, last_error = time.monotonic() + self.timeout_seconds, None
        while self.process and self.process.poll() is None and time.monotonic() < deadline:
            try:
                if condition():
                    return
            except REQUEST_ERRORS as error:
                last_error = error
            time.sleep(host.POLL_SECONDS)
        log = self.log.read_text(errors="replace")[-2000:]
        raise RuntimeError(f"{self.data.name} is not ready ({self.process}):\n{log}") from last_error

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
