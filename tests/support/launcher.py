"""Starts, stops and probes kelson and etcd members on loopback, for the Python tests, recorders and benchmarks.

A script adds this directory to `sys.path`. `src/member.rs` does the same job for the Rust tests.
"""

import atexit
import base64
import contextlib
import http.client
import itertools
import json
import random
import signal
import socket
import ssl
import subprocess
import time
from collections.abc import Callable, Sequence
from dataclasses import KW_ONLY, dataclass, field
from pathlib import Path
from typing import Any, Self
from urllib.parse import urlsplit

type Json = dict[str, Any]

TIMEOUT_SECONDS = 180
POLL_SECONDS = 0.05
LOG_TAIL_CHARACTERS = 2000
REQUEST_ERRORS = (OSError, http.client.HTTPException)
# Below the ephemeral range, so that no outgoing connection takes a stopped member's port.
PORTS = range(10_000, 32_000)
PORT_CANDIDATES = itertools.cycle(random.sample(PORTS, len(PORTS)))


class ErrorResponse(ConnectionError):
    """A member responded with an error. Like all `REQUEST_ERRORS`, it makes a wait try again."""


class WaitError(RuntimeError):
    """A wait timed out, or a member exited during it."""


def encode(data: str | bytes) -> str:
    """Encodes a key or a value for the JSON gateway."""
    return base64.b64encode(data.encode() if isinstance(data, str) else data).decode()


def free_port() -> int:
    for port in itertools.islice(PORT_CANDIDATES, len(PORTS)):
        with socket.socket() as probe, contextlib.suppress(OSError):
            probe.bind(("127.0.0.1", port))
            return port
    raise RuntimeError("no free loopback port")


def free_url(scheme: str = "http") -> str:
    return f"{scheme}://127.0.0.1:{free_port()}"


def send(
    url: str,
    method: str,
    path: str,
    body: str = "",
    token: str = "",
    timeout_seconds: float = TIMEOUT_SECONDS,
    tls: ssl.SSLContext | None = None,
) -> http.client.HTTPResponse:
    """Sends a request on a new connection, which ends when the response is closed."""
    address = urlsplit(url).netloc
    connection = (
        http.client.HTTPSConnection(address, timeout=timeout_seconds, context=tls)
        if tls
        else http.client.HTTPConnection(address, timeout=timeout_seconds)
    )
    try:
        connection.request(method, path, body.encode(), {"Authorization": token} if token else {})
        return connection.getresponse()
    finally:
        # The response has its own reference to the socket. `connection.close()` would close both.
        if connection.sock:
            connection.sock.close()


def until[T](
    what: str,
    attempt: Callable[[], T],
    members: Sequence[Member] = (),
    timeout_seconds: float = TIMEOUT_SECONDS,
    poll_seconds: float = POLL_SECONDS,
) -> T:
    """Returns the first true result of `attempt`, retrying failed requests. Fails if one of `members` exits."""
    deadline = time.monotonic() + timeout_seconds
    last_error = ""
    while time.monotonic() < deadline:
        for member in members:
            if member.process and (status := member.process.poll()) is not None:
                raise WaitError(f"{member.name} exited with {status} during the wait for {what}:\n{member.log_tail()}")
        try:
            if result := attempt():
                return result
        except REQUEST_ERRORS as error:
            last_error = f" ({error})"
        time.sleep(poll_seconds)
    logs = "".join(f"\n{member.name} logged:\n{member.log_tail()}" for member in members if member.process)
    raise WaitError(f"timed out waiting for {what}{last_error}{logs}")


@dataclass(eq=False)
class Member:
    """One server process. Changes to its attributes take effect at the next launch.

    The log is `NAME.log` beside the data directory. A member that still runs when the script exits is killed.
    """

    binary: str | Path
    # Relative to `cwd`, unless it is absolute.
    data: Path
    # These come last on the command line, so they override the launcher's own.
    flags: list[str] = field(default_factory=list)
    _: KW_ONLY
    # The default is the name of the data directory.
    name: str = ""
    client_url: str = field(default_factory=free_url)
    peer_url: str = field(default_factory=free_url)
    # Set only if the member listens elsewhere than at `peer_url`, such as behind a relay.
    listen_peer_port: int | None = None
    # The default is a cluster of one.
    initial_cluster: Sequence[Member] = ()
    cwd: Path = Path()
    # The default is the script's environment.
    env: dict[str, str] | None = None
    # The client's side of TLS, for an https `client_url`.
    tls: ssl.SSLContext | None = None
    # Limits each request, wait and stop.
    timeout_seconds: float = TIMEOUT_SECONDS
    poll_seconds: float = POLL_SECONDS
    process: subprocess.Popen[bytes] | None = field(default=None, init=False)
    # The token of the last `auth/authenticate`, which later requests carry.
    token: str = field(default="", init=False)
    # The size of the log before the last launch.
    log_offset: int = field(default=0, init=False)

    def __post_init__(self) -> None:
        self.name = self.name or self.data.name
        self.initial_cluster = self.initial_cluster or [self]

    def use_default_identity(self) -> Self:
        """Takes etcd's default name and peer URL, and so its default IDs. The member still listens on a free port."""
        self.name = "default"
        self.peer_url = "http://localhost:2380"
        self.listen_peer_port = free_port()
        return self

    @property
    def endpoint(self) -> str:
        return urlsplit(self.client_url).netloc

    @property
    def log(self) -> Path:
        return self.cwd / self.data.with_name(f"{self.name}.log")

    def identity_flags(self) -> list[str]:
        """Returns the flags that the server and the restore commands share."""
        return [
            f"--name={self.name}",
            f"--data-dir={self.data}",
            f"--initial-advertise-peer-urls={self.peer_url}",
            "--initial-cluster=" + ",".join(f"{peer.name}={peer.peer_url}" for peer in self.initial_cluster),
        ]

    def arguments(self) -> list[str]:
        listen_peer_url = self.peer_url
        if self.listen_peer_port:
            listen_peer_url = f"{urlsplit(self.peer_url).scheme}://127.0.0.1:{self.listen_peer_port}"
        return [
            *self.identity_flags(),
            f"--listen-peer-urls={listen_peer_url}",
            f"--listen-client-urls={self.client_url}",
            f"--advertise-client-urls={self.client_url}",
            *self.flags,
        ]

    def spawn(self, command: list[str]) -> subprocess.Popen[bytes]:
        """A subclass overrides this to wrap the command."""
        with self.log.open("ab") as log:
            self.log_offset = log.tell()
            return subprocess.Popen(
                command, cwd=self.cwd, env=self.env, stdin=subprocess.DEVNULL, stdout=log, stderr=log
            )

    def launch(self, *flags: str) -> subprocess.Popen[bytes]:
        """Starts the process, with `flags` for this run only. Does not wait until it serves."""
        self.process = self.spawn([str(self.binary), *self.arguments(), *flags])
        atexit.register(self.process.kill)
        return self.process

    def stop(self, how: signal.Signals = signal.SIGTERM) -> int | None:
        """Returns the exit status, or None if the member was not running. After a timeout, kills it and raises."""
        process = self.process
        if not process:
            return None
        self.process = None
        process.send_signal(how)
        try:
            return process.wait(self.timeout_seconds)
        finally:
            process.kill()

    def kill(self) -> None:
        self.stop(signal.SIGKILL)

    def wait[T](self, attempt: Callable[[], T], what: str = "") -> T:
        """Like `until`, with this member's limits."""
        return until(what or self.name, attempt, [self], self.timeout_seconds, self.poll_seconds)

    def output(self) -> str:
        """Returns what the member has logged since its last launch."""
        return self.log.read_bytes()[self.log_offset :].decode(errors="replace")

    def log_tail(self) -> str:
        return self.output()[-LOG_TAIL_CHARACTERS:]

    def wait_for_log(self, text: str) -> None:
        self.wait(lambda: text in self.output(), f"the log line {text!r}")

    def ready(self) -> Self:
        """Waits until the member serves clients, without sending a request. Needs the log level `info`."""
        self.wait_for_log("ready to serve client requests")
        return self

    def send(self, method: str, path: str, body: str = "", timeout: float | None = None) -> http.client.HTTPResponse:
        return send(self.client_url, method, path, body, self.token, timeout or self.timeout_seconds, self.tls)

    def get(self, path: str) -> str:
        """Returns the body of an HTTP endpoint, or raises `ErrorResponse`."""
        with self.send("GET", path) as response:
            text = response.read().decode()
        if response.status != http.client.OK:
            raise ErrorResponse(f"{self.name}: {path}: {text}")
        return text

    def request(self, method: str, body: Json, timeout: float | None = None) -> Json:
        """Sends a request to the JSON gateway, and returns the response even if it is an error."""
        with self.send("POST", f"/v3/{method}", json.dumps(body), timeout) as response:
            text = response.read().decode()
        try:
            result: Json = json.loads(text)
        except ValueError:
            raise ErrorResponse(f"{self.name}: {method}: {response.status} {text}") from None
        self.token = result.get("token", self.token)
        return result

    def call(self, method: str, timeout: float | None = None, /, **body: object) -> Json:
        """Like `request`, but raises `ErrorResponse` for an error."""
        response = self.request(method, body, timeout)
        # A streaming method nests the status under `error`.
        if "code" in response or "error" in response:
            raise ErrorResponse(f"{self.name}: {method}: {response}")
        return response

    def events(self, watch: Json, last_revision: int) -> list[Json]:
        """Creates a watch, and returns its events up to `last_revision`."""
        events: list[Json] = []
        with self.send("POST", "/v3/watch", json.dumps({"create_request": watch})) as stream:
            while not events or int(events[-1]["kv"]["mod_revision"]) < last_revision:
                events += json.loads(stream.readline())["result"].get("events", [])
        return events

    def metric(self, name: str) -> float:
        """Returns the sum of a metric over its labels, which is 0 while it has no sample."""
        lines = self.get("/metrics").splitlines()
        return sum(float(line.split()[-1]) for line in lines if line.startswith((f"{name} ", f"{name}{{")))

    def is_leader(self) -> bool:
        status = self.call("maintenance/status")
        return bool(status.get("leader") == status["header"]["member_id"])
