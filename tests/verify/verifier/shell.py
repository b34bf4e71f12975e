"""Runs commands under the supervisor, with a log and a timeout."""

import re
import subprocess
import sys
from dataclasses import dataclass
from pathlib import Path

from . import supervisor


@dataclass(frozen=True)
class Shell:
    root: Path
    variables: dict[str, str]
    # The supervisor inherits the lock, so no new run starts until a killed one is cleaned up.
    lock_descriptor: int

    def run(self, command: str, log: Path, timeout_minutes: float, **variables: str) -> int | None:
        """Returns the exit code, or None after a timeout. No process outlives the call."""
        with log.open("a") as output:
            print(f"$ {command}", file=output, flush=True)
            process = subprocess.Popen(
                [sys.executable, "-IS", supervisor.__file__, command],
                cwd=self.root,
                env=self.variables | variables,
                stdin=subprocess.PIPE,
                stdout=output,
                stderr=output,
                pass_fds=[self.lock_descriptor],
                start_new_session=True,
            )
        try:
            return process.wait(timeout_minutes * 60)
        except subprocess.TimeoutExpired:
            return None
        finally:
            # Closes the pipe and waits for the cleanup.
            process.communicate()


def read_output(log: Path) -> str:
    """Returns what a command printed before it exited or was stopped."""
    output, _, rest = log.read_bytes().partition(supervisor.STOP_LINE.encode())
    if signalled := re.match(rb"; SIGTERM arrived after byte (\d+)", rest):
        output = output[: int(signalled[1])]
    return re.sub(r"\r\n?", "\n", output.decode(errors="replace"))
