#!/usr/bin/env python3
"""Runs the state machine's model test against a random sample of cargo-mutants' mutants.

A build per mutant would take minutes, so one build of a copy of the source holds the whole sample:
each mutated function starts with a mutated copy of its body, which an environment variable selects.
Needs cargo-mutants. Writes each mutant's outcome to target/measure-mutants/outcomes.txt.
"""

import argparse
import hashlib
import json
import os
import re
import resource
import shutil
import subprocess
import sys
import time
from collections import Counter
from collections.abc import Iterator
from dataclasses import dataclass
from pathlib import Path
from typing import Any

ROOT = Path(__file__).resolve().parents[2]
TARGET = Path(os.environ.get("CARGO_TARGET_DIR", ROOT / "target")).resolve()
OUT = TARGET / "measure-mutants"
COPY = OUT / "source"
TEST = "state::tests::property::store_matches_the_model"
# A mutant times out after this multiple of the unmutated test's duration.
TIMEOUT_FACTOR = 3
MEMORY_BYTES_MAX = 4 << 30
SWITCH = """
fn is_mutant(number: usize) -> bool {
    use std::sync::{LazyLock, Once};
    static SELECTED: LazyLock<Option<usize>> = LazyLock::new(|| std::env::var("MUTANT").ok()?.parse().ok());
    static REACHED: [Once; COUNT] = [const { Once::new() }; COUNT];
    match *SELECTED {
        Some(selected) => return selected == number,
        None => REACHED[number].call_once(|| eprintln!("reached mutant {number}")),
    }
    false
}
"""


@dataclass
class Mutant:
    number: int
    name: str
    file: str
    # The offset of the function's body in the file, and the mutated body.
    offset: int = 0
    body: str = ""
    # The lines of the mutated body in the copy.
    lines: range = range(0)
    outcome: str = ""


def offsets(source: str, span: dict[str, dict[str, int]]) -> list[int]:
    lines = source.splitlines(keepends=True)
    return [sum(map(len, lines[: at["line"] - 1])) + at["column"] - 1 for at in (span["start"], span["end"])]


def parse(number: int, listed: dict[str, Any]) -> Mutant:
    mutant = Mutant(number, listed["name"], listed["file"], outcome="not switchable")
    if not listed["function"] or "impl " in listed["function"]["return_type"]:
        return mutant
    source = (ROOT / mutant.file).read_text()
    first, last = offsets(source, listed["function"]["span"])
    start, end = offsets(source, listed["span"])
    signature = re.compile(r"(?ms)^ *(?:pub(?:\(.*?\))? )?(const )?(?:unsafe )?fn .*?\{$")
    found = signature.search(source, source.rfind("\n", 0, first) + 1, start)
    if found and not found[1]:
        mutant.offset, mutant.outcome = found.end(), ""
        mutant.body = source[found.end() : start] + f" {listed['replacement']} " + source[end : last - 1]
    return mutant


def sample(size: int, seed: int) -> list[Mutant]:
    command = ["cargo", "mutants", "--package=kelson-store", "--list", "--json", "--file", "src/store/state/**"]
    # cargo-mutants does not see the modules that lib.rs declares inside a macro.
    (COPY / "src/store/lib.rs").write_text("mod state;")
    listed = json.loads(subprocess.check_output(command, cwd=COPY))
    if not listed:
        sys.exit("error: cargo-mutants found no mutants in src/store/state")
    print(f"sampling {min(size, len(listed))} of {len(listed)} mutants with seed {seed}", flush=True)
    # With an order by hash, an edit to one file leaves the sample of the others almost unchanged.
    listed.sort(key=lambda mutant: hashlib.sha256(f"{seed} {mutant['name']}".encode()).digest())
    return [parse(number, mutant) for number, mutant in enumerate(listed[:size])]


def copy_source() -> None:
    if COPY.exists():
        shutil.rmtree(COPY)
    names = subprocess.check_output(["git", "ls-files", "-z", "-co", "--exclude-standard"], cwd=ROOT, text=True)
    for name in names.split("\0"):
        if (ROOT / name).is_file():
            (COPY / name).parent.mkdir(parents=True, exist_ok=True)
            shutil.copy2(ROOT / name, COPY / name)


def insert(mutants: list[Mutant]) -> None:
    crate_root = (ROOT / "src/store/lib.rs").read_text()
    (COPY / "src/store/lib.rs").write_text(crate_root + SWITCH.replace("COUNT", str(len(mutants))))
    for file in {mutant.file for mutant in mutants}:
        source, text, copied = (ROOT / file).read_text(), "", 0
        for mutant in sorted((m for m in mutants if m.file == file and not m.outcome), key=lambda m: m.offset):
            text += source[copied : mutant.offset] + "\n"
            first = text.count("\n") + 1
            text += f"if crate::is_mutant({mutant.number}) {{ return {{ {mutant.body} }}; }}"
            mutant.lines, copied = range(first, text.count("\n") + 2), mutant.offset
        (COPY / file).write_text(text + source[copied:])


def locations(span: dict[str, Any]) -> Iterator[tuple[str, int]]:
    yield span["file_name"], span["line_start"]
    if span["expansion"]:
        yield from locations(span["expansion"]["span"])


def build(mutants: list[Mutant]) -> str:
    """Removes the mutants that the compiler rejects, and returns the test binary."""
    # The profile setting keeps these artifacts apart from those of the real source.
    command = ["cargo", "rustc", "--package=kelson-store", "--lib", "--profile=test"]
    command += ["--config=profile.dev.package.kelson-store.codegen-units=255"]
    command += [f"--target-dir={TARGET}", "--message-format=json", "--", "--cap-lints=allow"]
    while True:
        insert(mutants)
        result = subprocess.run(command, cwd=COPY, stdout=subprocess.PIPE, text=True, check=False)
        messages = [json.loads(line) for line in result.stdout.splitlines()]
        if result.returncode == 0:
            return next(str(message["executable"]) for message in messages if message.get("executable"))
        errors = [line["message"] for line in messages if line.get("message", {}).get("level") == "error"]
        places = {at for error in errors for span in error["spans"] if span["is_primary"] for at in locations(span)}
        rejected = [m for m in mutants if not m.outcome and any((m.file, line) in places for line in m.lines)]
        if not rejected:
            sys.exit("".join(error["rendered"] for error in errors) + "error: the build failed outside the mutants")
        for mutant in rejected:
            mutant.outcome = "unviable"


def run_test(binary: str, seed: int, selected: str, timeout: float | None) -> subprocess.CompletedProcess[str]:
    settings = {"PROPTEST_RNG_SEED": str(seed), "PROPTEST_MAX_SHRINK_ITERS": "0", "RUST_BACKTRACE": "0"}
    return subprocess.run(
        [binary, "--exact", TEST, "--nocapture"],
        env={**os.environ, **settings, "MUTANT": selected},
        preexec_fn=lambda: resource.setrlimit(resource.RLIMIT_DATA, (MEMORY_BYTES_MAX, MEMORY_BYTES_MAX)),
        cwd=COPY,
        capture_output=True,
        text=True,
        errors="replace",
        timeout=timeout,
        check=False,
    )


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--sample", type=int, default=200, help="number of mutants (default: %(default)s)")
    parser.add_argument("--seed", type=int, default=1, help="seed of the sample and the test (default: %(default)s)")
    args = parser.parse_args()
    if args.sample < 1 or args.seed < 0:
        parser.error("--sample must be positive, and --seed must not be negative")
    if not shutil.which("cargo-mutants"):
        sys.exit("error: cargo-mutants is missing; run `cargo install --locked cargo-mutants@27.1.0`")
    copy_source()
    mutants = sample(args.sample, args.seed)
    binary = build(mutants)

    started = time.monotonic()
    baseline = run_test(binary, args.seed, "none", None)
    seconds = time.monotonic() - started
    if baseline.returncode != 0 or " 1 passed" not in baseline.stdout:
        sys.exit(f"{baseline.stdout}{baseline.stderr}error: {TEST} does not pass without a mutant")
    print(f"the unmutated test takes {seconds:.0f} s", flush=True)
    reached = set(map(int, re.findall(r"reached mutant (\d+)", baseline.stderr)))
    with (OUT / "outcomes.txt").open("w") as outcomes:
        for mutant in mutants:
            if not mutant.outcome and mutant.number not in reached:
                mutant.outcome = "not called"
            if not mutant.outcome:
                try:
                    result = run_test(binary, args.seed, str(mutant.number), TIMEOUT_FACTOR * seconds)
                    mutant.outcome = "survived" if result.returncode == 0 else "caught"
                except subprocess.TimeoutExpired:
                    mutant.outcome = "timeout"
            print(f"{mutant.number:4} {mutant.outcome:14} {mutant.name}", file=outcomes, flush=True)
    counts = Counter(mutant.outcome for mutant in mutants)
    viable = len(mutants) - counts["unviable"] - counts["not switchable"]
    print(", ".join(f"{count} {outcome}" for outcome, count in counts.most_common()))
    print(f"caught {counts['caught']} of {viable} ({counts['caught'] / max(viable, 1):.0%}); see {outcomes.name}")


if __name__ == "__main__":
    main()
