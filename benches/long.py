#!/usr/bin/env python3
"""Measures what a client waits for a put while another one has the server do something long: a Markdown table.

    benches/long.py                     about five minutes: etcd 3.7.3 and kelson, one after the other
    benches/long.py --revisions 200000  the same with less history

Puts start at a fixed rate, and latency counts from when each was due. Needs what benches/compare.py needs.
"""

import re
import subprocess
import sys
import threading
from pathlib import Path

import compare

KEYS = 100_000
VALUE_BYTES = 256
RATE = 500
SECONDS = 8
# The shares of puts whose latency is shown.
QUANTILES = ["p50", "p99", "max"]


class Long:
    """Something long that a client asks for, again and again while puts are measured."""

    def __init__(self, name: str, command: list[str], events: int = 0):
        self.name = name
        self.command = command
        # A command that does not end by itself ends after so many events.
        self.events = events

    def run(self, over: threading.Event) -> None:
        while not over.is_set():
            process = subprocess.Popen(self.command, stdout=subprocess.PIPE, stderr=subprocess.DEVNULL)
            lines = 0
            while not over.is_set() and (piece := process.stdout.read1(1 << 20)):
                lines += piece.count(b"\n")
                if self.events and lines >= 3 * self.events:
                    break
            process.kill()
            process.wait()


def measure(server: compare.Server, load: Path, kelson: Path, revisions: int) -> dict[str, list[float]]:
    """Latencies of puts in ms, by what happened meanwhile."""
    endpoint = f"127.0.0.1:{server.port}"
    snapshot = server.directory / "snapshot.db"

    def run(*arguments: str) -> dict:
        return server.report(load, "--keys", str(KEYS), "--value-bytes", str(VALUE_BYTES), *arguments)

    def ctl(*arguments: str) -> list[str]:
        return [str(kelson), "ctl", "--endpoints", endpoint, "--command-timeout", "600s", *arguments]

    def puts(beside: Long | None) -> list[float]:
        over = threading.Event()
        thread = threading.Thread(target=beside.run, args=(over,)) if beside else None
        if thread:
            thread.start()
        try:
            report = run("put", "--clients", "64", "--conns", "16", "--rate", str(RATE), "--seconds", str(SECONDS))
        finally:
            over.set()
            if thread:
                thread.join()
        print(f"{server.label}: {beside.name if beside else 'nothing else'}", file=sys.stderr)
        return [report["latency"][quantile] / 1000 for quantile in QUANTILES]

    run("fill", "--batch", "100")
    run("put", "--clients", "100", "--conns", "10", "--requests", str(revisions), "--seconds", "3600")
    said = subprocess.run(ctl("get", "none", "-w", "json"), check=True, capture_output=True, text=True).stdout
    revision = re.search(r'"revision":(\d+)', said)[1]
    works = [
        Long(f"a watcher reads {revisions:,} old events", ctl("watch", "/", "--prefix", "--rev", "3"), revisions),
        Long("snapshots are saved", ctl("snapshot", "save", str(snapshot))),
        Long("all keys and values are listed", ctl("get", "/", "--prefix")),
        Long("defragmentation", ctl("defrag")),
        # The first one has all to do.
        Long(f"compaction of {revisions:,} revisions", ctl("compact", "--physical", revision)),
    ]
    figures = {"nothing else": puts(None)}
    for work in works:
        figures[work.name] = puts(work)
    figures["nothing else, at the end"] = puts(None)
    return figures


def table(servers: dict[str, dict[str, list[float]]]) -> str:
    names = " | ".join(f"{label}: {' / '.join(QUANTILES)}, ms" for label in servers)
    lines = [f"| meanwhile | {names} |", "|---|" + "---:|" * len(servers)]
    for work in next(iter(servers.values())):
        shown = (" / ".join(f"{value:.3g}" for value in figures[work]) for figures in servers.values())
        lines.append(f"| {work} | {' | '.join(shown)} |")
    return "\n".join(lines)


def main() -> None:
    parser = compare.command_line(__doc__)
    parser.add_argument("--revisions", type=int, default=500_000, help="how long the history is")
    options = parser.parse_args()
    load, kelson = compare.load_binary(options), compare.kelson_binary(options)
    figures = {}
    for label, binary in (("etcd", compare.etcd_binary()), ("kelson", kelson)):
        with compare.scratch(options, "long") as directory:
            server = compare.Server(label, binary, directory)
            try:
                server.start(load)
                figures[label] = measure(server, load, kelson, options.revisions)
            finally:
                server.stop()
    print(f"Puts of {VALUE_BYTES} B, {RATE} a second\n\n{table(figures)}")


if __name__ == "__main__":
    main()
