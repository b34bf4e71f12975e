"""Records CPU profiles of running members for `benches/run profile`."""

import contextlib
import re
import signal
from collections.abc import Iterator
from pathlib import Path

from . import host

FUNCTIONS_MAX = 30


@contextlib.contextmanager
def recording(directory: Path, title: str, pids: list[int]) -> Iterator[None]:
    """Profiles the block, keeps the data in `directory` and prints the most expensive functions."""
    directory.mkdir(parents=True, exist_ok=True)
    data = directory / (re.sub(r"\W+", "-", title.lower()) + ".perf")
    targets = ",".join(map(str, pids))
    with host.background("perf", "record", "-g", "-F", 1999, "--no-buildid", "-o", data, "-p", targets) as perf:
        yield
        perf.send_signal(signal.SIGINT)
        _, errors = perf.communicate(timeout=host.COMMAND_TIMEOUT_SECONDS)
        if perf.returncode not in (0, -signal.SIGINT):
            raise RuntimeError(f"perf record failed: {errors.decode()}")
    report = host.run("perf", "report", "-i", data, "-q", "--no-children", "--no-inline", "-g", "none", "-s", "sym")
    lines = [line[:120].rstrip() for line in report.splitlines() if line] or ["No samples; raise --seconds."]
    print(f"\n{title} ({data})", *lines[:FUNCTIONS_MAX], sep="\n", flush=True)
