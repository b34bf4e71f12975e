"""Runs the selected sections in rounds, and saves and prints their results."""

import logging
import signal
import sys
import tempfile
from pathlib import Path

from . import binaries, host, page, page_update, plots, siege_report, tables
from .options import Options, parse
from .results import Result
from .sections import COMMANDS, Section
from .trial import Trial

LOGGER = logging.getLogger(__name__)


def prepare(options: Options) -> tuple[dict[str, Path], dict[str, str]]:
    """Builds the missing programs. Returns the servers' binaries and the setup of the run."""
    options.directory.mkdir(parents=True, exist_ok=True)
    servers, setup = {}, {"hardware": host.describe(options.directory)}
    is_embedded = options.command == "embedded"
    if not options.no_etcd and is_embedded:
        servers["etcd"] = binaries.build_embedded_etcd()
    elif not options.no_etcd:
        servers["etcd"] = binaries.etcd()
        setup["etcd version"] = host.run(servers["etcd"], "--version").split()[2]
    if options.before:
        servers["before"] = options.before
    if options.command == "siege":
        options.jepsen = options.jepsen or binaries.build("jepsen")
    elif not is_embedded:
        options.load = options.load or binaries.build("load")
        setup["load generator build"] = binaries.fingerprint(options.load)
    # Last, because `cargo bench` also writes target/release/kelson, with the features of tests.
    servers["kelson"] = options.kelson or binaries.build("embedded" if is_embedded else "kelson")
    return servers, setup


def run_section(name: str, section: Section, servers: dict[str, Path], options: Options, result: Result) -> None:
    for index in range(options.rounds):
        for server in reversed(servers) if index % 2 else servers:
            title = f"{name}, round {index + 1} of {options.rounds}, {server}"
            LOGGER.info(title)
            try:
                with tempfile.TemporaryDirectory(prefix="bench-", dir=options.directory) as directory:
                    for sample in section(Trial(options, server, servers[server], Path(directory))):
                        result.add(server, *sample)
            except Exception as error:
                LOGGER.exception("%s failed", title)
                result.failures.append(f"{title}: {error}")


def run_sections(options: Options) -> None:
    servers, setup = prepare(options)
    sections, failed = COMMANDS[options.command], []
    for name in options.only or sections:
        # Per section, because a concurrent build may replace the binary.
        setup["kelson build"] = binaries.fingerprint(servers["kelson"])
        if options.command == "report" and (commit := binaries.commit(servers["kelson"])):
            setup["kelson commit"] = commit
        result = Result(setup, sys.argv[1:], options.is_standard(), options.rounds, options.seconds)
        result.is_comparable = options.is_comparable()
        result.match = options.match
        run_section(name, sections[name], servers, options, result)
        if options.command == "siege" and not options.no_etcd:
            result.failures += siege_report.compare(result)
        result.save(options.results / options.command / f"{name}.json")
        rendered = [tables.render(*table) for table in result.tables.items()] or ["No rows were selected or measured."]
        print(f"\n## {name}", *rendered, sep="\n\n", flush=True)
        if result.failures:
            failed.append(name)
    if failed:
        sys.exit(f"error: some sections failed; repeat them with --only {','.join(failed)}")


def main() -> None:
    options = parse({command: list(sections) for command, sections in COMMANDS.items()})
    logging.basicConfig(format="%(asctime)s %(message)s", datefmt="%X")
    LOGGER.setLevel(logging.INFO)
    # Unwinding stops the members and removes their data.
    for number in (signal.SIGINT, signal.SIGTERM):
        signal.signal(number, lambda received, _: sys.exit(128 + received))
    if options.command == "page" and options.only:
        page_update.write(options.results / "report", options.only, binaries.REPOSITORY)
        return
    writes_page = options.command == "page" or (options.is_standard() and not options.only)
    if writes_page:
        plots.require_library()
    if options.command != "page":
        run_sections(options)
    if writes_page:
        page.write(page.read(options.results / "report"), binaries.REPOSITORY)
