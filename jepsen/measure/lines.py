#!/usr/bin/env python3
"""Measures the line coverage of src/store/state, src/store/watch and src/server/lease under commands of the harness.

Needs Linux and `rustup component add llvm-tools`. Writes the lines that never ran to
target/measure-lines/uncovered.txt. Exits with 1 if a command's verdict is not valid.
"""

import argparse
import json
import os
import shlex
import shutil
import subprocess
import sys
from pathlib import Path

ROOT = Path(__file__).resolve().parents[2]
OUT = Path(os.environ.get("CARGO_TARGET_DIR", ROOT / "target")).resolve() / "measure-lines"
SERVER = OUT / "kelson"
RUNS = OUT / "runs"
DIRECTORIES = ["src/store/state", "src/store/watch", "src/server/lease"]
COMMANDS = ["suite smoke --each 15s"]
# Cargo applies this wrapper only to the workspace, so the dependencies are not built again.
WRAPPER = """#!/bin/sh
case $CARGO_CRATE_NAME in kelson | kelson_store | kelson_server) ;; *) exec "$@" ;; esac
exec "$@" -Cinstrument-coverage -Cllvm-args=-runtime-counter-relocation
"""


def llvm_tool(name: str) -> Path:
    libraries = subprocess.check_output(["rustc", "--print=target-libdir"], cwd=ROOT, text=True)
    tool = Path(libraries.strip()).parent / "bin" / name
    if not tool.exists():
        sys.exit(f"error: {name} is missing; run `rustup component add llvm-tools`")
    return tool


def build(package: Path, name: str, variables: dict[str, str]) -> Path:
    command = ["cargo", "build", "--bin", name, "--message-format=json-render-diagnostics"]
    output = subprocess.check_output(command, cwd=package, env={**os.environ, **variables})
    return next(Path(line["executable"]) for line in map(json.loads, output.splitlines()) if line.get("executable"))


def build_server() -> None:
    wrapper = OUT / "instrument"
    if not wrapper.exists() or wrapper.read_text() != WRAPPER:
        wrapper.write_text(WRAPPER)
        wrapper.chmod(0o755)
    SERVER.unlink(missing_ok=True)
    # Moved, so that no other tool takes the instrumented binary for the normal one.
    build(ROOT, "kelson", {"RUSTC_WORKSPACE_WRAPPER": str(wrapper)}).rename(SERVER)


def report(lcov: str) -> None:
    files: dict[Path, dict[int, bool]] = {}
    for record in lcov.splitlines():
        kind, _, value = record.partition(":")
        if kind == "SF":
            lines = files.setdefault(Path(value).relative_to(ROOT), {})
        elif kind == "DA":
            number, count = map(int, value.split(","))
            # Some counts are differences, which a kill in the middle of a function can make negative.
            lines[number] = 0 < count < 1 << 63
    with (OUT / "uncovered.txt").open("w") as uncovered:
        for file, lines in files.items():
            source = (ROOT / file).read_text().splitlines()
            uncovered.writelines(f"{file}:{at}: {source[at - 1]}\n" for at, has_run in lines.items() if not has_run)
    for directory in DIRECTORIES:
        flags = [flag for file, lines in files.items() if file.is_relative_to(directory) for flag in lines.values()]
        print(f"{directory}: {sum(flags)} of {len(flags)} lines ({sum(flags) / len(flags):.1%})")
    print(f"see {uncovered.name}")


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("commands", nargs="*", default=COMMANDS, help="quoted harness commands (default: %(default)s)")
    parser.add_argument("--jepsen", type=Path, help="use this harness binary instead of building one")
    parser.add_argument("--add", action="store_true", help="add to the last measurement, with its server binary")
    args = parser.parse_args()
    profdata, cov = llvm_tool("llvm-profdata"), llvm_tool("llvm-cov")
    if args.add and not SERVER.exists():
        parser.error("--add needs an earlier measurement")
    if not args.add:
        if RUNS.exists():
            shutil.rmtree(RUNS)
        RUNS.mkdir(parents=True)
        build_server()
    harness = (args.jepsen or build(ROOT / "jepsen", "jepsen", {})).resolve()
    # %c maps the counters to the file, so they survive SIGKILL. With %m, all members share one file.
    variables = {**os.environ, "LLVM_PROFILE_FILE": str(RUNS / "%m%c.profraw")}
    failed = []
    for number, command in enumerate(args.commands, len(list(RUNS.glob("run-*")))):
        words = [str(harness), *shlex.split(command), f"--binary={SERVER}", f"--out={RUNS}/run-{number}"]
        if subprocess.run(words, env=variables, check=False).returncode != 0:
            failed.append(command)
    profiles, merged = list(RUNS.glob("*.profraw")), RUNS / "merged.profdata"
    if not profiles:
        sys.exit("error: no command started the server")
    subprocess.run([profdata, "merge", "--sparse", "-o", merged, *profiles], check=True)
    export = [str(cov), "export", "--format=lcov", "--skip-functions", f"--instr-profile={merged}", str(SERVER)]
    report(subprocess.check_output(export + DIRECTORIES, cwd=ROOT, text=True))
    if failed:
        sys.exit(f"error: no valid verdict from {failed}")


if __name__ == "__main__":
    main()
