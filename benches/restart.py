#!/usr/bin/env python3
"""Measures the time from starting a large member to its first linearizable read, after `kill -9`.

    benches/restart.py target/release/kelson                  3 GB of 1 KiB values
    benches/restart.py target/release/kelson --older OLD      also the upgrade from the binary OLD
    benches/restart.py target/release/kelson --gigabytes 0.5

Prints a Markdown table, and exits with 1 if a start took longer than --limit-seconds.
It fills the member once, through the JSON gateway, and needs three times the data on the disk.
"""

import argparse
import base64
import http.client
import json
import os
import re
import socket
import subprocess
import sys
import tempfile
import time
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path
from typing import Any

BATCH_KEYS = 100
WRITERS = 4
# More than zstd looks back, so that the values do not compress.
DISTINCT_VALUE_BYTES = 8 << 20
# One key in so many is written twice, which leaves a compaction work in every file.
REWRITTEN_ONE_IN = 10
TIMEOUT_SECONDS = 900
POLL_SECONDS = 0.01


def encode(data: bytes) -> str:
    return base64.b64encode(data).decode()


def free_port() -> int:
    with socket.socket() as probe:
        probe.bind(("127.0.0.1", 0))
        return int(probe.getsockname()[1])


class Member:
    """One member on loopback, and the starts that were measured."""

    def __init__(self, directory: Path, value_bytes: int) -> None:
        self.directory = directory
        self.port, self.peer_port = free_port(), free_port()
        self.process: subprocess.Popen[bytes] | None = None
        self.values = [encode(os.urandom(value_bytes)) for _ in range(DISTINCT_VALUE_BYTES // value_bytes + 1)]
        self.revision = 1
        self.rows: list[tuple[str, float, str]] = []

    def call(self, path: str, body: str) -> dict[str, Any]:
        connection = http.client.HTTPConnection("127.0.0.1", self.port, timeout=TIMEOUT_SECONDS)
        try:
            connection.request("POST", f"/v3/{path}", body)
            response = connection.getresponse()
            text = response.read()
        finally:
            connection.close()
        if response.status != http.client.OK:
            raise ConnectionError(f"{path}: {text!r}")
        return dict(json.loads(text))

    def log(self) -> str:
        return (self.directory / "log").read_text()

    def start(self, binary: Path, case: str = "") -> None:
        """Starts the member and waits for a read that has every acknowledged write."""
        client, peer = f"http://127.0.0.1:{self.port}", f"http://127.0.0.1:{self.peer_port}"
        flags = [f"--data-dir={self.directory / 'data'}", f"--quota-backend-bytes={64 << 30}",
                 f"--listen-client-urls={client}", f"--advertise-client-urls={client}", f"--listen-peer-urls={peer}",
                 f"--initial-advertise-peer-urls={peer}", f"--initial-cluster=default={peer}"]
        began = time.monotonic()
        with (self.directory / "log").open("wb") as log:
            self.process = subprocess.Popen([str(binary), *flags], stdout=log, stderr=log)
        while True:
            try:
                revision = int(self.call("kv/range", json.dumps({"key": encode(b"/000000000")}))["header"]["revision"])
                break
            except OSError:
                if self.process.poll() is not None or time.monotonic() - began > TIMEOUT_SECONDS:
                    sys.exit(f"the member did not start:\n{self.log()}")
                time.sleep(POLL_SECONDS)
        seconds = time.monotonic() - began
        if revision != self.revision:
            sys.exit(f"the member is at revision {revision}, not {self.revision}")
        if case:
            source = "index image" if re.search(r'from.image"?[:=]\s*true', self.log()) else "checkpoint or snapshot"
            self.rows.append((case, seconds, source))
            print(f"{case}: {seconds:.2f} s, from the {source}", file=sys.stderr)

    def stop(self, *, kill: bool) -> None:
        if self.process is not None:
            (self.process.kill if kill else self.process.terminate)()
            self.process.wait()

    def crash(self, binary: Path, case: str) -> None:
        self.stop(kill=True)
        self.start(binary, f"`kill -9` {case}")

    def write(self, keys: range) -> None:
        def write_batch(first: int) -> int:
            puts = ",".join(
                f'{{"requestPut":{{"key":"{encode(b"/%09d" % key)}","value":"{self.values[key % len(self.values)]}"}}}}'
                for key in keys[first:first + BATCH_KEYS])
            return int(self.call("kv/txn", f'{{"success":[{puts}]}}')["header"]["revision"])

        with ThreadPoolExecutor(WRITERS) as pool:
            self.revision = max(pool.map(write_batch, range(0, len(keys), BATCH_KEYS)))

    def compact(self, revision: int, *, physical: bool) -> None:
        self.call("kv/compaction", json.dumps({"revision": revision, "physical": physical}))


def measure(member: Member, binary: Path, older: Path | None, keys: int) -> None:
    member.start(older or binary)
    member.write(range(keys))
    if older:
        # The older release needs a moment to flush, or its stop runs out of time for an image.
        time.sleep(10)
        member.stop(kill=False)
        member.start(binary, "first start after an upgrade")
        member.crash(binary, "right after an upgrade")
    member.write(range(0, keys, REWRITTEN_ONE_IN))
    member.crash(binary, "at the end of a bulk load")
    member.stop(kill=False)
    member.start(binary, "graceful restart")
    member.crash(binary, "right after a restart")
    member.compact(member.revision - 1, physical=False)
    member.crash(binary, "right after a compaction")
    # Returns when the index is compacted. The backend removes the records after that.
    member.compact(member.revision, physical=True)
    time.sleep(1)
    member.crash(binary, "while the backend removes compacted records")


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("binary", type=Path)
    parser.add_argument("--older", type=Path, help="an earlier release, which writes the data")
    parser.add_argument("--gigabytes", type=float, default=3)
    parser.add_argument("--value-bytes", type=int, default=1024, help="at most 15000")
    parser.add_argument("--limit-seconds", type=float, default=3)
    parser.add_argument("--directory", type=Path, help="for the data; the default is the temporary directory")
    options = parser.parse_args()
    with tempfile.TemporaryDirectory(prefix="kelson-restart-", dir=options.directory) as directory:
        member = Member(Path(directory), options.value_bytes)
        try:
            measure(member, options.binary, options.older, int(options.gigabytes * 1e9 / options.value_bytes))
        finally:
            member.stop(kill=True)
    print(f"| {options.gigabytes:g} GB | first response, s | source |\n|---|---:|---|")
    for case, seconds, source in member.rows:
        print(f"| {case} | {seconds:.2f} | {source} |")
    sys.exit(int(any(seconds > options.limit_seconds for _, seconds, _ in member.rows)))


if __name__ == "__main__":
    main()
