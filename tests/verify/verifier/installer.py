"""Installs the tools of a suite, each at most once per run."""

from collections.abc import Iterable
from pathlib import Path

from .shell import Shell
from .suite import Tool

CHECK_TIMEOUT_MINUTES = 2
# The release packages take three builds with fat LTO.
INSTALL_TIMEOUT_MINUTES = 240


class Installer:
    def __init__(self, shell: Shell) -> None:
        self.shell = shell
        self.errors: dict[Tool, str | None] = {}

    def provide(self, tools: Iterable[Tool], log: Path) -> str | None:
        """Returns None if all tools are ready, and otherwise the reason."""
        for tool in tools:
            if tool not in self.errors:
                self.errors[tool] = self.install(tool, log)
            if error := self.errors[tool]:
                return error
        return None

    def install(self, tool: Tool, log: Path) -> str | None:
        if tool.check and self.shell.run(tool.check, log, CHECK_TIMEOUT_MINUTES) == 0:
            return None
        if tool.install is None:
            return f"the host lacks {tool.name}"
        if error := self.provide(tool.needs, log):
            return error
        print(f"  preparing {tool.name}", flush=True)
        code = self.shell.run(tool.install, log, INSTALL_TIMEOUT_MINUTES)
        if code != 0:
            return f"installing {tool.name} " + ("timed out" if code is None else f"failed with exit status {code}")
        if tool.check and self.shell.run(tool.check, log, CHECK_TIMEOUT_MINUTES) != 0:
            return f"{tool.name} is unusable after its installation"
        return None
