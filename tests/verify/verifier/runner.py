"""Makes one attempt at a suite: checks the sources, installs the tools, runs it and saves the result."""

import os
import platform
import time
from dataclasses import replace
from pathlib import Path

from . import results
from .build import Build, source_mismatch
from .installer import Installer
from .shell import Shell, read_output
from .suite import Suite
from .verdict import Status, judge

QUICK_TIMEOUT_MINUTES = 10


class Runner:
    def __init__(self, build: Build, shell: Shell, is_quick: bool, timeout_minutes: float | None) -> None:
        self.build = build
        self.shell = shell
        self.is_quick = is_quick
        self.timeout_minutes = timeout_minutes
        self.installer = Installer(shell)

    def attempt(self, suite: Suite) -> None:
        command = suite.command(self.is_quick)
        host = f"{platform.system()} {platform.machine()} with {len(os.sched_getaffinity(0))} cores"
        date = time.strftime("%Y-%m-%d", time.gmtime())
        attempt = results.Attempt(self.build.sha256, command, command != suite.full, date, host)
        directory = results.create_directory(self.build, suite)
        attempt.save(directory)
        print(f"{suite.name}: logs in {directory}", flush=True)
        began = time.monotonic()
        status, text = self.execute(suite, directory)
        attempt = replace(attempt, status=status, text=text, seconds=round(time.monotonic() - began))
        attempt.save(directory)
        print(f"  {attempt.describe()} ({attempt.seconds} s)", flush=True)

    def execute(self, suite: Suite, directory: Path) -> tuple[Status, str]:
        # An earlier suite may have built the same tool while the sources were different.
        installer = Installer(self.shell) if suite.from_source else self.installer
        reason = self.mismatch(suite) or installer.provide(suite.tools, directory / "install.log")
        if reason := reason or self.mismatch(suite):
            return Status.NOT_RUN, reason
        minutes = self.timeout_minutes or (QUICK_TIMEOUT_MINUTES if self.is_quick else suite.timeout_minutes)
        log = directory / "output.log"
        code = self.shell.run(suite.command(self.is_quick), log, minutes, OUT=str(directory / "out"))
        if code is None:
            return Status.FAILED, f"timed out after {minutes:g} minutes"
        status, text = judge(suite.output, code, read_output(log))
        if status == Status.PASSED and (reason := self.mismatch(suite)):
            return Status.NOT_RUN, reason
        return status, text

    def mismatch(self, suite: Suite) -> str | None:
        return source_mismatch(self.build, self.shell.root) if suite.from_source else None
