"""What the kernel says of running members, by `perf`: wake-ups, system calls, allocations, and the functions that have the processor."""

import collections
import contextlib
import os
import re
import shutil
import subprocess
import sys
import tempfile
from collections.abc import Iterator
from functools import cache
from pathlib import Path

CPU, WAKE_UPS, CALLS = "task-clock", "context-switches", "raw_syscalls:sys_enter"
# System calls by what they are for; each one that is counted makes `perf` take longer to end.
KINDS = {
    "futex": ["futex"],
    "epoll": ["epoll_wait", "epoll_pwait"],
    "read": ["read", "recvfrom"],
    "write": ["write", "writev", "sendto", "pwrite64"],
    "sync": ["fdatasync", "fsync"],
}
# By which kelson's program asks its allocator for a block.
ALLOCATING = ["mi_malloc", "mi_zalloc", "mi_malloc_aligned", "mi_zalloc_aligned", "mi_realloc_aligned"]
# One in so many is noted; a prime, for requests allocate in a rhythm.
ALLOCATIONS_PER_SAMPLE = 101
SAMPLES_PER_SECOND = 1999
# `perf` fails where a thread ends just as it is to be followed.
TRIES = 5
BUSIEST_KEPT = 12


def has(event: str) -> bool:
    return subprocess.run(["perf", "stat", "-e", event, "true"], capture_output=True, check=False).returncode == 0


@cache
def events() -> list[str]:
    """Those that can be counted here: system calls take root, and a kernel with their tracepoints."""
    if not shutil.which("perf") or not has(WAKE_UPS):
        sys.exit("this part needs `perf`, and the right to use it")
    if not has(CALLS):
        return [CPU, WAKE_UPS]
    listed = subprocess.run(["perf", "list", "--raw-dump", "tracepoint"], capture_output=True, text=True, check=False).stdout.split()
    named = [f"syscalls:sys_enter_{name}" for names in KINDS.values() for name in names]
    return [CPU, WAKE_UPS, CALLS, *(event for event in named if event in listed)]


@contextlib.contextmanager
def attached(commands: list[list[str]]) -> Iterator[None]:
    """Each `perf` lasts as long as a `cat`, which it starts when it is ready: so an echo says that it has begun."""
    running = []

    def begin(command: list[str]) -> bool:
        perf = subprocess.Popen([*command, "--", "cat"], stdin=subprocess.PIPE, stdout=subprocess.PIPE, stderr=subprocess.PIPE, bufsize=0)
        running.append(perf)
        with contextlib.suppress(BrokenPipeError):
            perf.stdin.write(b"\n")
        return bool(perf.stdout.readline())

    try:
        for command in commands:
            if not any(begin(command) for _ in range(TRIES)):
                sys.exit(f"{' '.join(command)} failed: {running[-1].stderr.read().decode()}")
        yield
    finally:
        for perf in running:
            perf.stdin.close()
        for perf in running:
            perf.stderr.read()
            perf.wait()


@contextlib.contextmanager
def tallied(pids: list[int], names: list[str]) -> Iterator[dict[int, dict[str, float]]]:
    """Afterwards this has for each process the count of each event."""
    found: dict[int, dict[str, float]] = {}
    with tempfile.TemporaryDirectory() as scratch:
        with attached([["perf", "stat", "-x", ";", "-e", ",".join(names), "-o", f"{scratch}/{pid}", "-p", str(pid)] for pid in pids]):
            yield found
        for pid in pids:
            lines = [line.split(";") for line in Path(f"{scratch}/{pid}").read_text().splitlines() if ";" in line]
            # A process that never ran is `<not counted>`.
            found[pid] = {event.removesuffix(":u"): 0 if count.startswith("<") else float(count) for count, _, event, *_ in lines}


@contextlib.contextmanager
def sampled(events: list[str], fields: str) -> Iterator[list[str]]:
    """Afterwards this has a line for each sample. They are of the whole machine, for threads come and go."""
    lines: list[str] = []
    with tempfile.TemporaryDirectory() as scratch:
        file = f"{scratch}/perf.data"
        with attached([["perf", "record", "--all-cpus", *events, "--no-buildid", "--no-buildid-cache", "-o", file]]):
            yield lines
        lines += subprocess.run(["perf", "script", "-i", file, "-F", fields], capture_output=True, text=True, check=True).stdout.splitlines()


@contextlib.contextmanager
def allocations(pids: list[int]) -> Iterator[dict[int, float]]:
    """Afterwards this has for each process how often it has asked for memory; nothing where the kernel has no probes, or the program is
    another one. A probe takes longer than an allocation, so that batches are larger meanwhile."""
    found: dict[int, float] = {}
    group, program = f"kelson_{os.getpid()}", os.readlink(f"/proc/{pids[0]}/exe")
    probes = [f"--add={group}:{name}={name}" for name in ALLOCATING]
    try:
        if subprocess.run(["perf", "probe", "--exec", program, *probes], capture_output=True, check=False).returncode != 0:
            yield found
            return
        with sampled(["-e", f"{group}:*", "-c", str(ALLOCATIONS_PER_SAMPLE), "--no-period"], "pid") as lines:
            yield found
        counts = collections.Counter(map(int, lines))
        found |= {pid: counts[pid] * ALLOCATIONS_PER_SAMPLE for pid in pids}
    finally:
        subprocess.run(["perf", "probe", f"--del={group}:*"], capture_output=True, check=False)


@contextlib.contextmanager
def counted(pids: list[int]) -> Iterator[dict[int, dict[str, float]]]:
    """Afterwards this has for each process its `CPU µs`, `wake-ups` and, where they are counted, `system calls` and their kinds."""
    found: dict[int, dict[str, float]] = {}
    with tallied(pids, events()) as tallies:
        yield found
    for pid, counts in tallies.items():
        found[pid] = {"CPU µs": counts[CPU] * 1000, "wake-ups": counts[WAKE_UPS]}
        if CALLS in counts:
            found[pid]["system calls"] = counts[CALLS]
            found[pid] |= {kind: sum(counts.get(f"syscalls:sys_enter_{name}", 0) for name in names) for kind, names in KINDS.items()}


@contextlib.contextmanager
def recorded(pids: list[int]) -> Iterator[dict[int, dict]]:
    """Afterwards this has for each process the percent of its samples in the `kernel`, and in its busiest `threads`, `functions` and
    `kernel functions`."""
    found: dict[int, dict] = {}
    with sampled(["-e", "cpu-clock", "-F", str(SAMPLES_PER_SECOND)], "comm,pid,ip,sym,dso") as lines:
        yield found
    samples = collections.defaultdict(list)
    for thread, pid, function, place in re.findall(r"^\s*(.*?)\s+(\d+)\s+[0-9a-f]+ (.*) \((.*)\)$", "\n".join(lines), re.MULTILINE):
        samples[int(pid)].append((thread, re.sub(r"(::h[0-9a-f]{16})?(\.llvm\.\d+)?$", "", function), place.startswith("[kernel")))
    for pid in pids:
        own = samples[pid]
        found[pid] = {"samples": len(own), "kernel": 100 * sum(in_kernel for _, _, in_kernel in own) / max(len(own), 1),
                      "threads": busiest([thread for thread, _, _ in own], len(own)),
                      "functions": busiest([function for _, function, in_kernel in own if not in_kernel], len(own)),
                      "kernel functions": busiest([function for _, function, in_kernel in own if in_kernel], len(own))}


def busiest(names: list[str], samples: int) -> dict[str, float]:
    return {name: round(100 * count / samples, 1) for name, count in collections.Counter(names).most_common(BUSIEST_KEPT)}
