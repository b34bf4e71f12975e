"""Members that run for as long as a test does."""

from __future__ import annotations

import json
import os
import selectors
import subprocess
import tempfile
import time
import urllib.error
import urllib.request
from typing import Any, Sequence
from urllib.parse import urlsplit

from .program import binary

#: Lines of the log that an error shows.
LOG_LINES = 20
#: The members say by themselves when a fault takes too long, and sooner.
FAULT_SECONDS = 60
#: Proxies of the environment do not reach this machine's own ports.
_DIRECT = urllib.request.build_opener(urllib.request.ProxyHandler({}))


class StartError(RuntimeError):
    """The members did not start; the text has what they logged."""


class FaultError(RuntimeError):
    """A fault could not be had; the text says why, and the way out."""


class Cluster:
    """One or more members in one process, which keep everything in memory and end with this program at the latest.

    Members are called by number, from 0. A member that is killed and restarted has everything that it had acknowledged.

    `members` is their number, 1 to 7. `flags` are etcd's, such as `["--quota-backend-bytes=16777216"]`. `timeout` is how
    many seconds they have to start.

    `chaos_seed` runs a repeating schedule of all faults. The same seed and number of members give
    the same schedule, which `log` shows.
    """

    def __init__(
        self, members: int = 1, flags: Sequence[str] = (), timeout: float = 30.0, chaos_seed: int | None = None
    ) -> None:
        self._log = tempfile.TemporaryFile()
        command = [binary(), "dev", f"--members={members}", *flags]
        if chaos_seed is not None:
            command.append(f"--chaos={chaos_seed}")
        self._process = subprocess.Popen(command, stdout=subprocess.PIPE, stderr=self._log)
        try:
            said = json.loads(self._first_line(time.monotonic() + timeout))
        except BaseException:
            self.stop()
            raise
        #: URLs of all members for clients, as `http://127.0.0.1:PORT`.
        self.endpoints: list[str] = said["endpoints"]
        #: Where faults are asked for over HTTP, which the methods below do.
        self.control: str = said["control"]

    @property
    def endpoint(self) -> str:
        """The first member's URL."""
        return self.endpoints[0]

    @property
    def host(self) -> str:
        """The first member's address."""
        return urlsplit(self.endpoint).hostname or ""

    @property
    def port(self) -> int:
        """The first member's port."""
        return urlsplit(self.endpoint).port or 0

    def leader(self) -> int:
        """Who leads, once somebody does."""
        return self._ask("leader")

    def kill(self, *members: int) -> None:
        """Ends members as a power cut does."""
        self._ask("kill", members)

    def restart(self, *members: int) -> None:
        """Starts members again at their addresses, after a kill if they run, and returns when they answer."""
        self._ask("restart", members)

    def pause(self, *members: int) -> None:
        """Holds members still: they keep their connections and answer nothing."""
        self._ask("pause", members)

    def resume(self, *members: int) -> None:
        """Lets paused members go on."""
        self._ask("resume", members)

    def partition(self, *groups: Sequence[int]) -> None:
        """Lets members reach only those of their own group, as in `partition([0], [1, 2])`, until `heal`."""
        self._ask("partition", groups)

    def heal(self) -> None:
        """Lets all members reach each other again."""
        self._ask("heal", None)

    def skew(self, member: int, seconds: float) -> None:
        """Turns a member's clock forward, until it is restarted. If it leads, leases end by so much earlier."""
        self._ask("skew", {"member": member, "seconds": seconds})

    def lose_responses(self, count: int = 1) -> None:
        """Commits the next `count` writes, but fails them with Unavailable. Zero undoes it."""
        self._ask("lose-responses", count)

    def disconnect_watches(self) -> None:
        """Ends all watch streams. New streams wait until `compact_watches` or `clear_faults`."""
        self._ask("disconnect-watches", None)

    def compact_watches(self) -> None:
        """Disconnects all watches, compacts past their revisions and lets them reconnect."""
        self._ask("compact-watches", None)

    def expire_leases(self) -> None:
        """Expires all leases now."""
        self._ask("expire-leases", None)

    def expire_lease(self, lease_id: int) -> None:
        """Expires one lease now. Fails if it does not exist."""
        self._ask("expire-leases", str(lease_id))

    def expire_tokens(self) -> None:
        """Expires all authentication tokens issued so far."""
        self._ask("expire-tokens", None)

    def change_leader(self) -> None:
        """Transfers leadership to another member. Fails if none is reachable."""
        self._ask("change-leader", None)

    def change_leader_to(self, member: int) -> None:
        """Transfers leadership to the given member."""
        self._ask("change-leader", member)

    def slow_disk(self, member: int, seconds: float) -> None:
        """Delays each of the member's WAL syncs, by at most 60 seconds. Zero undoes it."""
        self._ask("slow-disk", {"member": member, "seconds": seconds})

    def slow_responses(self, member: int, seconds: float) -> None:
        """Delays each of the member's responses, by at most 60 seconds. Zero undoes it."""
        self._ask("slow-responses", {"member": member, "seconds": seconds})

    def fill_disk(self, member: int) -> None:
        """Raises the member's NOSPACE alarm, so that puts fail on all members."""
        self._ask("fill-disk", member)

    def free_disk(self, member: int) -> None:
        """Undoes `fill_disk` and disarms the alarm."""
        self._ask("free-disk", member)

    def clear_faults(self) -> None:
        """Undoes lost responses, disconnected watches, delays and full disks."""
        self._ask("clear", None)

    def _ask(self, path: str, *body: Any) -> Any:
        """Gets a path, or with a body posts to it."""
        data = json.dumps(body[0]).encode() if body else None
        try:
            with _DIRECT.open(f"{self.control}/{path}", data, timeout=FAULT_SECONDS) as answer:
                return json.load(answer)
        except urllib.error.HTTPError as error:
            raise FaultError(f"{path}: {json.load(error)['error']}") from None

    def log(self) -> str:
        """What the members have logged so far, one JSON object a line."""
        # Not by its place in the file, which the members have, too.
        file = self._log.fileno()
        return os.pread(file, os.fstat(file).st_size, 0).decode(errors="replace")

    def stop(self) -> None:
        """Ends all members. What they held is gone. A second call does nothing."""
        if self._process.poll() is None:
            self._process.terminate()
            try:
                self._process.wait(timeout=10)
            except subprocess.TimeoutExpired:
                self._process.kill()
                self._process.wait()
        self._process.stdout.close()

    def __enter__(self) -> Cluster:
        return self

    def __exit__(self, *_: object) -> None:
        self.stop()

    def _first_line(self, deadline: float) -> str:
        with selectors.DefaultSelector() as selector:
            selector.register(self._process.stdout, selectors.EVENT_READ)
            is_there = selector.select(max(0.0, deadline - time.monotonic()))
        line = self._process.stdout.readline() if is_there else b""
        if line:
            return line.decode()
        why = "ended" if is_there else "did not start in time"
        lines = self.log().splitlines()
        # What is wrong with a flag stands before the usage, everything else at the end.
        shown = lines if len(lines) <= LOG_LINES else [*lines[:3], "...", *lines[4 - LOG_LINES :]]
        raise StartError("\n".join([f"kelson {why}", *shown]))
