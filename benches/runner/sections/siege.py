"""Runs `jepsen siege` against the leader of three members. The harness prints its own tables."""

import math
import os
import subprocess
import time
from pathlib import Path

from .. import host, siege_report
from ..cluster import Member, form
from ..results import MEMORY, P99, Samples
from ..trial import Trial

PERIODS = 6
EXIT_INVALID = 1
MEMORY_LIMIT_MIB = 256
SAMPLE_SECONDS = 0.02


def term(members: list[Member]) -> int:
    return max(int(member.call("maintenance/status")["raftTerm"]) for member in members)


def run_and_sample(command: list[str], members: list[Member], log: Path) -> tuple[int, float]:
    """Returns the command's exit status, and the peak anonymous memory of any member in MiB."""
    deadline = time.monotonic() + host.COMMAND_TIMEOUT_SECONDS
    peak_mb = 0.0
    with log.open("w") as file, subprocess.Popen(command, stdout=file, stderr=file) as process:
        try:
            while process.poll() is None:
                if time.monotonic() > deadline:
                    raise subprocess.TimeoutExpired(command, host.COMMAND_TIMEOUT_SECONDS)
                peak_mb = max(peak_mb, *(host.memory_mb(member.pid, "RssAnon") for member in members))
                time.sleep(SAMPLE_SECONDS)
        finally:
            process.kill()
            print(log.read_text(), end="", flush=True)
    return process.returncode, peak_mb * 1e6 / (1 << 20)


def besiege(trial: Trial, *arguments: str, pinned: bool = False) -> Samples:
    command = [str(trial.options.jepsen), "siege", f"--time={math.ceil(PERIODS * trial.options.seconds)}s", *arguments]
    if trial.options.attacks:
        command.append(f"--only={trial.options.attacks}")
    with trial.members(3) as members:
        if pinned:
            first, *others = map(str, sorted(os.sched_getaffinity(0)))
            if not others:
                raise RuntimeError("separating the members from the clients takes two cores")
            command = ["taskset", "--cpu-list", ",".join(others), *command]
            for member in members:
                member.prefix = ["taskset", "--cpu-list", first]
        if trial.server != "etcd":
            for member in members:
                member.flags.append(f"--memory-limit={MEMORY_LIMIT_MIB}MiB")
        leader, _, _ = form(members)
        print(f"\n{trial.server}:\n", flush=True)
        command += [f"--pid={leader.pid}", leader.endpoint]
        first_term = term(members)
        log = trial.directory / "siege.log"
        status, peak_mib = run_and_sample(command, members, log)
        output = log.read_text()
        probe = siege_report.parse(output)
        # Only the build under test has to pass.
        if trial.server == "kelson":
            elections = term(members) - first_term
            summary = f"{elections} elections; the fullest member used {math.ceil(peak_mib)} of {MEMORY_LIMIT_MIB} MiB"
            print(f"\n{summary}", flush=True)
            if elections or peak_mib > MEMORY_LIMIT_MIB:
                raise RuntimeError(summary)
            # Beside etcd, `siege_report.compare` replaces the harness's fixed latency limits.
            is_only_slow = status == EXIT_INVALID and not probe.failed and "inconclusive" not in output
            if status and (trial.options.no_etcd or not is_only_slow):
                raise subprocess.CalledProcessError(status, command)
        yield P99, siege_report.WORST_ATTACK, probe.p99_ms
        yield siege_report.SLOWEST, siege_report.WORST_ATTACK, probe.slowest_ms
        yield "Exit status", "`jepsen siege`", status
        yield MEMORY, "Peak of the leader", host.memory_mb(leader.pid, "VmHWM")


def each(trial: Trial) -> Samples:
    return besiege(trial)


def together(trial: Trial) -> Samples:
    return besiege(trial, "--together")


def one_core(trial: Trial) -> Samples:
    """Runs all attacks together, with all members on one core and the clients on the others."""
    return besiege(trial, "--together", pinned=True)
