"""Where the time of one put goes, from the leader's socket to its answer: by the system calls of all members, while one client puts."""

import collections
import contextlib
import re
import statistics
from collections.abc import Iterator
from typing import NamedTuple

import costs

KINDS = {"accept4": "accept", "recvfrom": "receive", "sendto": "send", "writev": "send", "pwrite64": "write", "fdatasync": "sync"}
# The threads that a put passes.
THREADS = re.compile(r"raft|io-\d+|log")


class Call(NamedTuple):
    """A system call that has succeeded; times in µs."""

    pid: int
    kind: str
    # Of an `accept`, the new one.
    descriptor: int
    began: float
    ended: float


@contextlib.contextmanager
def traced() -> Iterator[list[Call]]:
    """Afterwards this has the calls of all members, by their end. Each takes some microseconds longer for it."""
    calls: list[Call] = []
    events = ",".join(f"syscalls:sys_{edge}_{name}" for name in KINDS for edge in ("enter", "exit"))
    with costs.sampled(["-e", events], "comm,pid,tid,time,event,trace") as lines:
        yield calls
    begun = {}
    # The descriptor, in one of two ways of `perf` to print it, or the result.
    form = r"^\s*(\S+)\s+(\d+)/(\d+)\s+([\d.]+):\s+syscalls:sys_(enter|exit)_(\w+): (?:.*?fd(?:: |=))?(0x[0-9a-f]+|\d+)"
    for thread, pid, tid, time, edge, name, number in re.findall(form, "\n".join(lines), re.MULTILINE):
        now, number = float(time) * 1e6, int(number, 16 if number.startswith("0x") else 10)
        if edge == "enter":
            begun[tid] = (number, now)
        elif tid in begun and THREADS.fullmatch(thread) and number < 1 << 63:
            descriptor, began = begun.pop(tid)
            calls.append(Call(int(pid), KINDS[name], number if name == "accept4" else descriptor, began, now))


def puts(calls: list[Call], leader: int) -> Iterator[list[Call]]:
    """The calls from each request of the client, who came last, to its answer."""
    client = [call.descriptor for call in calls if (call.pid, call.kind) == (leader, "accept")][-1]
    since = None
    for at, call in enumerate(calls):
        if (call.pid, call.descriptor) == (leader, client) and call.kind == "receive":
            since = at
        elif (call.pid, call.descriptor) == (leader, client) and call.kind == "send" and since is not None:
            yield calls[since:at + 1]
            since = None


def way(put: list[Call], pids: list[int]) -> dict[str, float]:
    """When each step of one put ended, after its request was read; empty if it went another way than the usual one."""
    leader, start = put[0].pid, put[0].ended

    def chain(pid: int, time: float, steps: list[tuple[str, str, str]]) -> dict[str, float]:
        found = {}
        for name, kind, edge in steps:
            time = next((getattr(call, edge) for call in put if (call.pid, call.kind) == (pid, kind) and getattr(call, edge) > time), None)
            if time is None:
                return {}
            found[name] = time
        return found

    def disk(who: str) -> list[tuple[str, str, str]]:
        return [(f"{who} log begins to write", "write", "began"), (f"{who} log begins to sync", "sync", "began"), (f"{who} log has synced", "sync", "ended")]

    parts = [chain(leader, start, disk("the leader's"))]
    if len(pids) > 1:
        sent = chain(leader, start, [("the leader sends the entry", "send", "began")])
        theirs = [("a follower has read it", "receive", "ended"), *disk("its"), ("it sends its answer", "send", "began")]
        followed = [found for pid in pids if pid != leader and sent and (found := chain(pid, max(sent.values()), theirs))]
        first = min(followed, key=lambda found: max(found.values()), default={})
        parts += [sent, first, first and chain(leader, max(first.values()), [("the leader has read that", "receive", "ended")])]
    parts.append({"the leader sends the client's answer": put[-1].began})
    return {name: time - start for part in parts for name, time in part.items()} if all(parts) else {}


def medians(calls: list[Call], pids: list[int], leader: int) -> tuple[dict[str, float], int, int]:
    """The steps in the order of their times; how many puts went that way, and how many there were."""
    ways = [way(put, pids) for put in puts(calls, leader)]
    times = collections.defaultdict(list)
    for name, time in (step for found in ways for step in found.items()):
        times[name].append(time)
    found = {name: statistics.median(each) for name, each in times.items()}
    return dict(sorted(found.items(), key=lambda step: step[1])), sum(map(bool, ways)), len(ways)
