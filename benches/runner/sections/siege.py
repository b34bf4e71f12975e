"""Runs `jepsen siege` against the leader of three members. The harness prints its own tables."""

import math
import os
import subprocess

from .. import host
from ..cluster import form
from ..results import MEMORY, Samples
from ..trial import Trial

PERIODS = 6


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
                member.launcher = ["taskset", "--cpu-list", first]
        leader, _, _ = form(members)
        print(f"\n{trial.server}:\n", flush=True)
        command += [f"--pid={leader.pid}", leader.endpoint]
        # Only the build under test has to pass.
        done = subprocess.run(command, timeout=host.COMMAND_TIMEOUT_SECONDS, check=trial.server == "kelson")
        yield "Exit status", "`jepsen siege`", done.returncode
        yield MEMORY, "Peak of the leader", host.memory_mb(leader.pid, "VmHWM")


def each(trial: Trial) -> Samples:
    return besiege(trial)


def together(trial: Trial) -> Samples:
    return besiege(trial, "--together")


def one_core(trial: Trial) -> Samples:
    """Runs all attacks together, with all members on one core and the clients on the others."""
    return besiege(trial, "--together", pinned=True)
