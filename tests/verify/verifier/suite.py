"""The types that describe a suite, its tools and its output.

Commands are Bash. They run in the checkout's root, with the variables of `environment.py`.
"""

from collections.abc import Callable
from dataclasses import dataclass


@dataclass(frozen=True)
class Tool:
    name: str
    # Succeeds if the tool is ready. Without a check, `install` runs and does its own caching.
    check: str | None = None
    # None if the host has to provide the tool.
    install: str | None = None
    needs: tuple[Tool, ...] = ()


@dataclass(frozen=True)
class Format:
    """The output of a suite. Patterns match at the start of a line."""

    # Returns the result text, or None if the output does not show that any work was done.
    summarize: Callable[[str], str | None]
    # Proves a failure, whatever the exit status, and even if the run is interrupted later.
    failure: str | None = None
    # Shows that work was skipped. Group 1 names it.
    skipped: str | None = None
    # Marks the end of the suite's own setup. Before that line, nothing has been tested.
    started: str | None = None
    inconclusive_exit_code: int | None = None
    # Shows that the run finished without a verdict, for a suite that has no exit code for that.
    inconclusive: str | None = None


@dataclass(frozen=True)
class Suite:
    name: str
    # Selects the table on the page.
    group: str
    # Markdown, with links relative to the page.
    description: str
    output: Format
    tools: tuple[Tool, ...]
    full: str
    # None if the quick profile omits the suite. If it equals `full`, its result counts for both.
    quick: str | None = None
    timeout_minutes: float = 30
    # The suite compiles kelson instead of running the binary.
    from_source: bool = False

    def command(self, is_quick: bool) -> str:
        return self.quick if is_quick and self.quick else self.full
