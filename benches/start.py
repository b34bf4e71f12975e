#!/usr/bin/env python3
"""Measures what somebody waits for who has just begun: the first answer of `kelson dev`, fixtures, the status page. A Markdown table.

    benches/start.py                     two minutes, and the time to build: kelson, and packages/rust
    benches/start.py --kelson PROGRAM    of one that is built

Needs Python 3 and cargo; Node and Chromium for the page, which tests/ui/look.mjs uses and measures; Go, Node and a JDK
for their fixtures. What is missing is left out, with a line that says so.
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
import tempfile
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
FIXTURE_MILLISECONDS_MAX = 100
PACKAGES = compare.REPOSITORY / "packages"

# Each starts one member twice and prints the milliseconds. The first start also pays for what the language loads only then.
PYTHON = """
import time
from kelson import Cluster

for _ in range(2):
    begun = time.monotonic()
    with Cluster():
        print((time.monotonic() - begun) * 1000)
"""
GO = """
package main

import (
    "fmt"
    "time"

    "kelson.invalid/kelson"
)

func main() {
    for i := 0; i < 2; i++ {
        begun := time.Now()
        cluster, err := kelson.New(kelson.Config{})
        if err != nil {
            panic(err)
        }
        fmt.Println(time.Since(begun).Seconds() * 1000)
        if err := cluster.Close(); err != nil {
            panic(err)
        }
    }
}
"""
NODE = """
const { start } = require(process.argv[1]);

(async () => {
  for (let i = 0; i < 2; i++) {
    const begun = performance.now();
    const cluster = await start();
    console.log(String(performance.now() - begun));
    await cluster.stop();
  }
})();
"""
# Rust's is packages/rust/examples/start.rs.
JAVA = """
class Start {
    public static void main(String[] arguments) {
        for (int i = 0; i < 2; i++) {
            long begun = System.nanoTime();
            try (kelson.EtcdCluster cluster = kelson.Etcd.builder().build()) {
                cluster.start();
                System.out.println((System.nanoTime() - begun) / 1e6);
            }
        }
    }
}
"""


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


def fixture_commands(scratch: Path) -> dict[str, list]:
    """Builds the programs above in `scratch`, and says how each language's is run."""
    commands = {"Python": [sys.executable, "-B", "-c", PYTHON]}
    if has("Go", "go"):
        (scratch / "start.go").write_text(GO)
        subprocess.run(["go", "build", "-o", scratch / "start", scratch / "start.go"], cwd=PACKAGES / "go", check=True)
        commands["Go"] = [scratch / "start"]
    if has("Node", "node"):
        commands["Node"] = ["node", "--eval", NODE, PACKAGES / "node"]
    if has("Java", "javac", "java"):
        (scratch / "Start.java").write_text(JAVA)
        subprocess.run(["javac", "-d", scratch, "-sourcepath", PACKAGES / "java/src/main/java", scratch / "Start.java"], check=True)
        commands["Java"] = ["java", "-cp", scratch, "Start"]
    if has("Rust", "cargo"):
        # As in a test: not optimised, and of the source, whatever program is given.
        shutil.copy(compare.REPOSITORY / "Cargo.lock", PACKAGES / "rust")
        commands["Rust"] = [compare.built(["build", "--manifest-path", "packages/rust/Cargo.toml", "--example", "start"], "start")]
    return commands


def has(language: str, *programs: str) -> bool:
    absent = [program for program in programs if not shutil.which(program)]
    if absent:
        print(f"{language} is left out: that takes {' and '.join(absent)}", file=sys.stderr)
    return not absent


def fixtures(kelson: Path, rounds: int) -> list[tuple[str, str, str]]:
    """Rows of the table: from the call that starts a member until it returns, which is when the member serves."""
    environment = os.environ | {"KELSON": str(kelson), "PYTHONPATH": str(PACKAGES / "python/src")}
    rows = []
    with tempfile.TemporaryDirectory(prefix="kelson-start-") as scratch:
        for language, command in fixture_commands(Path(scratch)).items():
            said = [subprocess.check_output(command, env=environment, stdin=subprocess.DEVNULL, text=True) for _ in range(rounds + 1)]
            # The first run reads the language's own files from the disk.
            first, second = zip(*(map(float, lines.split()) for lines in said[1:]))
            rows.append(row(f"a fixture's start in {language}, the first of a process", FIXTURE_MILLISECONDS_MAX, "ms", list(first)))
            rows.append(row("the same, the second", FIXTURE_MILLISECONDS_MAX, "ms", list(second)))
    return rows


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
    spread = f" ({rounded(min(figures))} to {rounded(max(figures))})" if len(figures) > 1 else ""
    return what, f"{rounded(median)} {unit}{spread}", f"≤ {goal} {unit}: {'met' if median <= goal else 'missed'}"


def rounded(figure: float) -> str:
    return f"{figure:.3g}" if figure < 100 else f"{figure:.0f}"


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__.splitlines()[0])
    parser.add_argument("--kelson", type=Path, help="a built kelson, instead of building it")
    parser.add_argument("--rounds", type=int, default=21, help="starts of each kind")
    parser.add_argument("--seconds", type=int, default=20, help="how long the costs of an open page are measured")
    options = parser.parse_args()
    kelson = compare.kelson_binary(options).resolve()
    load = os.getloadavg()[0]
    took = {members: [] for members in STARTS}
    for number in range(options.rounds + 1):
        for members, figures in took.items():
            figure = first_answer(kelson, members)
            # The first one reads the program from the disk.
            if number > 0:
                figures.append(figure)
    rows = [row(*STARTS[members], "ms", figures) for members, figures in took.items()]
    rows += fixtures(kelson, options.rounds)
    rows += page(kelson, options.seconds)
    print(f"{os.cpu_count()} cores; load average {load:.1f} before\n")
    print("| what | median (smallest to largest) | goal |\n|---|---:|---|")
    for cells in rows:
        print(f"| {' | '.join(cells)} |")


if __name__ == "__main__":
    main()
