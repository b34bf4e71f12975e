"""Decides the outcome of one run from its exit code and its output."""

import re
from enum import StrEnum

from .suite import Format

QUOTE_CHARS_MAX = 120


class Status(StrEnum):
    PASSED = "Passed"
    FAILED = "Failed"
    INCONCLUSIVE = "Inconclusive"
    NOT_RUN = "Not run"


def find(pattern: str | None, output: str) -> re.Match[str] | None:
    return re.search(f"^(?:{pattern})", output, re.MULTILINE) if pattern else None


def quote(text: str) -> str:
    """Makes a suite's own words safe for the page.

    Only plain words survive. That removes paths, hosts and Markdown, and anything that tests/docs/main.rs
    would take for a flag or a metric. The code span exempts the rest from its vocabulary rule.
    """
    words = (word if re.fullmatch(r"[A-Za-z0-9][A-Za-z0-9'-]*[,:;]?", word) else "…" for word in text.split())
    return f"`{' '.join(words)[:QUOTE_CHARS_MAX] or '…'}`"


def judge(expected: Format, code: int, output: str) -> tuple[Status, str]:
    """A pass needs exit code 0, a summary that shows work, and no sign of a failure or a skip."""
    summary = expected.summarize(output)
    text = summary or f"exit status {code} without a summary"
    if find(expected.failure, output):
        return Status.FAILED, text
    if expected.started and not find(expected.started, output):
        return Status.NOT_RUN, f"its setup ended with exit status {code}"
    if code == expected.inconclusive_exit_code or find(expected.inconclusive, output):
        return Status.INCONCLUSIVE, text
    if code != 0:
        return Status.FAILED, f"exit status {code}; {summary}" if summary else text
    if skipped := find(expected.skipped, output):
        return Status.NOT_RUN, f"it skipped {quote(skipped[1])}" + (f"; of the rest, {summary}" if summary else "")
    return Status.PASSED if summary else Status.INCONCLUSIVE, text
