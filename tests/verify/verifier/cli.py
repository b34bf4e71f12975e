"""Takes the lock, runs the selected suites that have no verdict yet, and chooses the exit status."""

import fcntl
import signal
import sys
from collections.abc import Sequence
from pathlib import Path

from . import environment, page, results
from .build import Build, store
from .installer import Installer
from .options import Options, parse
from .runner import Runner
from .shell import Shell
from .suite import Suite
from .verdict import Status

EXIT_FAILED, EXIT_ERROR, EXIT_NOT_RUN = 1, 2, 3


def print_suites(options: Options) -> None:
    for suite in options.suites:
        labels = [suite.group] + ["quick"] * bool(suite.quick) + ["from source"] * suite.from_source
        print(f"{suite.name} ({', '.join(labels)})\n    {suite.command(options.quick)}")


def install_tools(options: Options, shell: Shell) -> int:
    installer, log, code = Installer(shell), options.results / "install.log", 0
    for suite in options.suites:
        if error := installer.provide(suite.tools, log):
            print(f"{suite.name}: {error}; see {log}")
            code = EXIT_NOT_RUN
    return code


def run_suites(options: Options, build: Build, shell: Shell, catalog: Sequence[Suite]) -> int:
    def attempts(suite: Suite) -> list[results.Attempt]:
        return list(results.load(build, suite).values())

    def standing(suite: Suite) -> tuple[Status, str]:
        return results.standing(suite, attempts(suite), options.quick)

    def write_page() -> None:
        if not options.no_page:
            page.write(build, catalog, shell.root)

    runner = Runner(build, shell, options.quick, options.timeout)
    write_page()
    for suite in options.suites:
        if options.again or standing(suite)[0] not in (Status.PASSED, Status.FAILED):
            try:
                runner.attempt(suite)
            finally:
                write_page()
    print(f"\nkelson {build.version}, results in {build.directory}")
    statuses = set()
    for suite in options.suites:
        status, text = standing(suite)
        print(f"{suite.name:22}{text}")
        statuses.add(status)
        # An older pass does not answer a request to run the suite again.
        if options.again:
            statuses.add(attempts(suite)[-1].status)
    if Status.FAILED in statuses:
        return EXIT_FAILED
    return 0 if statuses == {Status.PASSED} else EXIT_NOT_RUN


def verify(options: Options, catalog: Sequence[Suite], root: Path) -> int:
    assert options.binary is not None
    if sys.platform != "linux":
        raise ValueError("the suites need Linux")
    options.results.mkdir(parents=True, exist_ok=True)
    with (options.results / "lock").open("w") as lock:
        try:
            fcntl.flock(lock, fcntl.LOCK_EX | fcntl.LOCK_NB)
        except BlockingIOError:
            raise ValueError(f"another run holds {lock.name}; wait until it has stopped") from None
        build = store(options.binary, options.results.resolve())
        if options.page_only:
            page.write(build, catalog, root)
            return 0
        shell = Shell(root, environment.variables(build, root), lock.fileno())
        return install_tools(options, shell) if options.install_only else run_suites(options, build, shell, catalog)


def main(catalog: Sequence[Suite], root: Path) -> int:
    options = parse(catalog)
    if options.list_only:
        print_suites(options)
        return 0
    # Unwinding stops the current suite and updates the page.
    for number in (signal.SIGINT, signal.SIGTERM):
        signal.signal(number, lambda received, _: sys.exit(128 + received))
    try:
        return verify(options, catalog, root)
    except (OSError, ValueError) as error:
        print(f"error: {error}", file=sys.stderr)
        return EXIT_ERROR
