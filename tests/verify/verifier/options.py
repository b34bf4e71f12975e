"""The command-line options of `tests/verify/run`, and the suites that they select."""

import argparse
import math
from collections.abc import Sequence
from dataclasses import dataclass
from pathlib import Path

from .suite import Suite


@dataclass
class Options:
    binary: Path | None
    suites: list[Suite]
    quick: bool
    again: bool
    list_only: bool
    install_only: bool
    page_only: bool
    no_page: bool
    timeout: float | None
    results: Path


def names(text: str) -> list[str]:
    return text.split(",")


def minutes(text: str) -> float:
    if not 0 < float(text) < math.inf:
        raise argparse.ArgumentTypeError("must be positive and finite")
    return float(text)


def parse(suites: Sequence[Suite]) -> Options:
    parser = argparse.ArgumentParser(
        description="Runs the test suites against one kelson binary, and writes the results to "
        "docs/src/verification.md. Installs missing tools, some with apt. Repeat the command to resume.",
        epilog="Exit status: 0 if every selected suite passed, 1 if one failed, 2 for an error of the runner or "
        "its arguments, 3 if none failed but one was not run or inconclusive.",
    )
    add = parser.add_argument
    add("binary", nargs="?", type=Path, metavar="BINARY", help="a release build of kelson")
    add("--quick", action="store_true", help="run the short profile, in about 30 minutes on two cores")
    add("--only", type=names, action="extend", default=[], metavar="A,B", help="suites or groups to run (all)")
    add("--skip", type=names, action="extend", default=[], metavar="A,B", help="suites or groups to omit")
    add("--again", action="store_true", help="also run suites that have passed or failed")
    add("--timeout", type=minutes, metavar="MINUTES", help="time limit of each suite (set by the suite)")
    add("--results", type=Path, default=Path.home() / ".cache/kelson-verify/results", metavar="DIR",
        help="for results and logs (~/.cache/kelson-verify/results)")
    add = parser.add_mutually_exclusive_group().add_argument
    add("--list", dest="list_only", action="store_true", help="print the selected suites and their commands")
    add("--install-only", action="store_true", help="install and build the tools, but run no suite")
    add("--page-only", action="store_true", help="update the page from the stored results")
    add("--no-page", action="store_true", help="leave the page unchanged")
    values = vars(parser.parse_args())
    only, skip = set(values.pop("only")), set(values.pop("skip"))
    options = Options(suites=[], **values)
    if options.binary is None and not options.list_only:
        parser.error("missing BINARY, such as target/release/kelson")
    # The harness is found through PATH, which cannot hold such a directory.
    if ":" in str(options.results.resolve()):
        parser.error(f"--results {options.results.resolve()} contains a colon; choose another directory")
    if unknown := (only | skip) - {name for suite in suites for name in (suite.name, suite.group)}:
        parser.error(f"unknown suite or group {min(unknown)!r}; see --list")
    for suite in suites:
        labels = {suite.name, suite.group}
        if labels & skip or (only and not labels & only):
            continue
        if suite.quick or not options.quick:
            options.suites.append(suite)
        elif suite.name in only:
            parser.error(f"{suite.name} has no short form; run it without --quick")
    if not options.suites:
        parser.error("no suite is selected; see --list")
    return options
