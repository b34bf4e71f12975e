"""Stores every attempt at a suite, and combines the attempts into the suite's standing.

    RESULTS/SHA256/kelson                 the binary
    RESULTS/SHA256/SUITE/N/result.json    attempt N, beside install.log, output.log and out/
"""

import json
import os
from dataclasses import asdict, dataclass, replace
from pathlib import Path

from .build import Build
from .shell import read_output
from .suite import Suite
from .verdict import Status, find

INTERRUPTED = "the run was interrupted"


@dataclass(frozen=True)
class Attempt:
    sha256: str
    command: str
    is_short: bool
    date: str
    host: str
    # An attempt is first saved with these defaults, so that SIGKILL leaves a true record.
    status: Status = Status.NOT_RUN
    text: str = INTERRUPTED
    seconds: int = 0

    def describe(self) -> str:
        label = " (short form)" if self.is_short and self.status != Status.NOT_RUN else ""
        return f"{self.status.value}{label}: {self.text}."

    def save(self, directory: Path) -> None:
        write_atomically(directory / "result.json", json.dumps(asdict(self), indent=1) + "\n")


def write_atomically(path: Path, text: str) -> None:
    temporary = path.with_suffix(".tmp")
    with temporary.open("w", encoding="utf-8") as file:
        file.write(text)
        file.flush()
        os.fsync(file.fileno())
    temporary.replace(path)


def attempt_directories(build: Build, suite: Suite) -> list[Path]:
    found = (path for path in (build.directory / suite.name).glob("*") if path.name.isdigit())
    return sorted(found, key=lambda path: int(path.name))


def create_directory(build: Build, suite: Suite) -> Path:
    number = max((int(path.name) for path in attempt_directories(build, suite)), default=0) + 1
    directory = build.directory / suite.name / str(number)
    directory.mkdir(parents=True)
    return directory


def load(build: Build, suite: Suite) -> dict[Path, Attempt]:
    """Returns the attempts by directory, oldest first. Raises ValueError for a corrupt or misplaced result."""
    attempts = {}
    for directory in attempt_directories(build, suite):
        path, log = directory / "result.json", directory / "output.log"
        if not path.exists():
            continue
        try:
            fields = json.loads(path.read_text())
            attempt = Attempt(**fields | {"status": Status(fields["status"])})
        except (KeyError, TypeError, ValueError) as error:
            raise ValueError(f"{path} is corrupt ({error}); read its log, then remove it") from error
        if attempt.sha256 != build.sha256:
            raise ValueError(f"{path} belongs to another binary; remove it")
        if attempt.text == INTERRUPTED and log.exists() and find(suite.output.failure, read_output(log)):
            attempt = replace(attempt, status=Status.FAILED, text="it reported a failure and was then interrupted")
        attempts[directory] = attempt
    return attempts


def standing(suite: Suite, attempts: list[Attempt], is_quick: bool) -> tuple[Status, str]:
    """Returns a suite's status in a profile, and its text.

    A failure in either profile stands until a later attempt passes in the same form or the full one.
    A pass counts only for the suite's current commands, and a short pass only in the quick profile.
    """
    failure = None
    for attempt in attempts:
        is_shorter = failure is not None and attempt.is_short and not failure.is_short
        if attempt.status in (Status.PASSED, Status.FAILED) and not is_shorter:
            failure = attempt if attempt.status == Status.FAILED else None
    if failure:
        return Status.FAILED, failure.describe()
    attempts = [attempt for attempt in attempts if attempt.status != Status.FAILED]
    current = [attempt for attempt in attempts if attempt.command in (suite.full, suite.command(is_quick))]
    if not current:
        if attempts:
            return Status.NOT_RUN, "Not run: the stored results are for another command."
        return Status.NOT_RUN, "Not run: " + ("no run has reached it." if suite.quick else "it needs the full profile.")
    passes = [attempt for attempt in current if attempt.status == Status.PASSED]
    full = [attempt for attempt in current if attempt.command == suite.full]
    shown = ([attempt for attempt in passes if attempt in full] or passes or current)[-1]
    return shown.status, shown.describe()
