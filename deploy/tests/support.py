"""Runs kelson and its tools in a temporary directory, for the tests beside this file."""

import contextlib
import os
import signal
import socket
import subprocess
import tempfile
import time
import unittest
import urllib.error
import urllib.request
from collections.abc import Callable, Sequence
from pathlib import Path

DEPLOY = Path(__file__).resolve().parents[1]
KELSON = Path(os.environ["KELSON"]).resolve()
TIMEOUT_SECONDS = 120
Command = Sequence[str | Path]


def run(command: Command, variables: dict[str, str] | None = None) -> subprocess.CompletedProcess[str]:
    """Runs a command without the caller's settings. Its standard error goes to `stdout` too."""
    environment = {"PATH": os.environ["PATH"], **(variables or {})}
    return subprocess.run(
        command,
        env=environment,
        stdout=subprocess.PIPE,
        stderr=subprocess.STDOUT,
        text=True,
        timeout=TIMEOUT_SECONDS,
        check=False,
    )


def status(url: str, body: bytes | None = None) -> int | None:
    """Returns the HTTP status, or None without a response."""
    try:
        with urllib.request.build_opener(urllib.request.ProxyHandler({})).open(url, body, timeout=10) as response:
            return response.status
    except urllib.error.HTTPError as error:
        return error.code
    except OSError:
        return None


def kill(process: subprocess.Popen[bytes]) -> None:
    """Kills a process of `Case.start`, and its children."""
    if process.returncode is None:
        with contextlib.suppress(ProcessLookupError):
            os.killpg(process.pid, signal.SIGKILL)
        process.wait()


class Case(unittest.TestCase):
    def setUp(self) -> None:
        directory = tempfile.TemporaryDirectory(prefix="deploy-")
        self.addCleanup(directory.cleanup)
        self.root = Path(directory.name)
        self.log = self.root / "log"

    def port(self) -> int:
        """Reserves a port until the test ends. A server with SO_REUSEADDR can still listen on it."""
        holder = socket.socket()
        self.addCleanup(holder.close)
        holder.setsockopt(socket.SOL_SOCKET, socket.SO_REUSEADDR, 1)
        holder.bind(("127.0.0.1", 0))
        return holder.getsockname()[1]

    def output(self, command: Command, variables: dict[str, str] | None = None) -> str:
        result = run(command, variables)
        self.assertEqual(result.returncode, 0, result.stdout)
        return result.stdout

    def start(self, command: Command, variables: dict[str, str] | None = None) -> subprocess.Popen[bytes]:
        environment = {"PATH": os.environ["PATH"], **(variables or {})}
        with self.log.open("a") as log:
            process = subprocess.Popen(
                command, env=environment, cwd=self.root, stdout=log, stderr=log, start_new_session=True
            )
        self.addCleanup(kill, process)
        return process

    def wait_until(self, condition: Callable[[], bool]) -> None:
        deadline = time.monotonic() + TIMEOUT_SECONDS
        while not condition():
            if time.monotonic() > deadline:
                self.fail(f"timed out; the log ends with:\n{self.log.read_text()[-3000:]}")
            time.sleep(0.05)
