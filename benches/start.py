#!/usr/bin/env python3
"""Measures what somebody waits for who has just begun: the first answer of `kelson dev`, and the status page. A Markdown table.

    benches/start.py                     two minutes, and the time to build
    benches/start.py --kelson PROGRAM    of one that is built

Needs Python 3 and cargo; Node and Chromium for the page, which tests/ui/look.mjs uses and measures.
"""

import argparse
import http.client
import json
import os
import re
import shutil
import statistics
import subprocess
import sys
import time
from pathlib import Path
from urllib.parse import urlsplit

import compare

# What is waited for, and for how many milliseconds at most.
STARTS = {1: ("`kelson dev`, from its start to its first answer", 15), 3: ("the same with `--members 3`", 100)}
PAINT = ("the page's first paint", 300)
# Shares of a core in percent.
COSTS = [("the member while the page is open", 1), ("the page itself, in the browser", 1)]
ANSWER_SECONDS_MAX = 10


def first_answer(kelson: Path, members: int) -> float:
    """Milliseconds until a new process has answered a linearizable read."""
    begun = time.monotonic()
    process = subprocess.Popen([str(kelson), "dev", "--members", str(members)], stdin=subprocess.DEVNULL,
                               stdout=subprocess.PIPE, stderr=subprocess.DEVNULL)
    try:
        endpoint = json.loads(process.stdout.readline())["endpoint"]
        connection = http.client.HTTPConnection(urlsplit(endpoint).netloc, timeout=ANSWER_SECONDS_MAX)
        connection.request("GET", "/health")
        answer = connection.getresponse()
        said = answer.read()
        took = time.monotonic() - begun
        connection.close()
        if answer.status != 200:
            sys.exit(f"the member is not well: {said.decode()}")
        return took * 1000
    finally:
        process.terminate()
        process.wait()


def page(kelson: Path, seconds: int) -> list[tuple[str, str, str]]:
    """Rows of the table; none where there is no browser."""
    if not (shutil.which("node") and shutil.which("chromium")):
        print("the page is left out: that takes node and chromium", file=sys.stderr)
        return []
    command = ["node", "tests/ui/look.mjs", str(kelson), str(seconds)]
    done = subprocess.run(command, cwd=compare.REPOSITORY, capture_output=True, text=True, check=False)
    paints = re.search(r"first paint: ([\d ]+) ms", done.stdout)
    costs = re.search(r"the member ([\d.]+) % .* without one, the page itself ([\d.]+) %", done.stdout)
    if done.returncode != 0 or not (paints and costs):
        print(f"{' '.join(command)} says:\n{done.stdout}{done.stderr}", file=sys.stderr)
    rows = [row(*PAINT, "ms", [float(paint) for paint in paints[1].split()])] if paints else []
    if costs:
        rows += [row(*cost, "%", [float(share)]) for cost, share in zip(COSTS, costs.groups())]
    return rows


def row(what: str, goal: float, unit: str, figures: list[float]) -> tuple[str, str, str]:
    median = statistics.median(figures)
    spread = f" ({min(figures):.3g} to {max(figures):.3g})" if len(figures) > 1 else ""
    return what, f"{median:.3g} {unit}{spread}", f"≤ {goal} {unit}: {'met' if median <= goal else 'missed'}"


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__.splitlines()[0])
    parser.add_argument("--kelson", type=Path, help="a built kelson, instead of building it")
    parser.add_argument("--rounds", type=int, default=21, help="starts of each kind")
    parser.add_argument("--seconds", type=int, default=20, help="how long the costs of an open page are measured")
    options = parser.parse_args()
    kelson = (options.kelson or compare.built(["build", "--release", "--bin", "kelson"], "kelson")).resolve()
    load = os.getloadavg()[0]
    took = {members: [] for members in STARTS}
    for number in range(options.rounds + 1):
        for members, figures in took.items():
            figure = first_answer(kelson, members)
            # The first one reads the program from the disk.
            if number > 0:
                figures.append(figure)
    rows = [row(*STARTS[members], "ms", figures) for members, figures in took.items()]
    rows += page(kelson, options.seconds)
    print(f"{os.cpu_count()} cores; load average {load:.1f} before\n")
    print("| what | median (smallest to largest) | goal |\n|---|---:|---|")
    for cells in rows:
        print(f"| {' | '.join(cells)} |")


if __name__ == "__main__":
    main()
