#!/usr/bin/env python3
"""Records the profile by which optimised builds are laid out: benches/profile/kelson.profdata.

    benches/profile/record.py

It builds kelson and the load generator so that they count what they execute, puts load on one member and on three, and
merges the counts. About twenty minutes on two cores. Needs `rustup component add llvm-tools`, or `--profdata`.
"""

import argparse
import os
import shutil
import subprocess
import sys
import tempfile
from pathlib import Path

BENCHES = Path(__file__).resolve().parents[1]
sys.path.insert(0, str(BENCHES))

import cluster  # noqa: E402
import compare  # noqa: E402

PROFILE = BENCHES / "profile" / "kelson.profdata"
SECONDS = 3.0
# A function with fewer branches is small.
SMALL_COUNTERS = 6
FEW, ONE = ["--clients", "33", "--conns", "3"], ["--clients", "1", "--conns", "1"]
OBJECTS = ["--prefix", "/objects/", "--keys", "5000", "--value-bytes", "1024"]
# Of three members: a workload, and whether its clients are on all of them or on the leader.
THREE_MEMBERS = [
    (["put", *ONE], False), (["put", *FEW], True), (["get", *FEW], True), (["get", *ONE], True),
    (["keep-alive", "--clients", "5", "--conns", "5"], True), (["txn-cas", *FEW], True),
    (["keep-alive", "--clients", "100", "--conns", "10"], False), (["lease-cycle", "--clients", "5", "--conns", "5"], True),
    (["kubernetes", "--clients", "5", "--conns", "5", *OBJECTS], True), (["watch-fan-out", "--watchers", "200", "--streams", "200"], False),
]
ONE_MEMBER = [
    ["put", *ONE], ["put", "--clients", "100", "--conns", "10"], ["get", "--clients", "100", "--conns", "10"],
    ["get", *ONE], ["page", "--clients", "10"], ["page-next", "--clients", "10"], ["count"],
    ["watch-fan-out", "--watchers", "1000", "--streams", "1000"], ["put-watched", "--watchers", "1000"],
    ["txn-cas", "--clients", "50"], ["keep-alive", "--clients", "16"], ["lease-cycle", "--clients", "16"],
    ["list", "--clients", "4", *OBJECTS], ["kubernetes", "--clients", "16", *OBJECTS],
    ["put", "--clients", "100", "--conns", "10", "--prefix", "/long/", "--value-bytes", "2048", "--incompressible"],
]


def profdata_tool() -> Path:
    root = Path(subprocess.check_output(["rustc", "--print", "sysroot"], text=True).strip())
    tools = list(root.glob("lib/rustlib/*/bin/llvm-profdata"))
    if not tools:
        sys.exit("the toolchain has no llvm-profdata: run `rustup component add llvm-tools`, or name one with --profdata")
    return tools[0]


def without_small_idlers(text: str) -> str:
    """A profile without the small functions that never ran: that others did not run makes the program smaller."""
    kind, functions = text.split("\n:ir\n", 1)

    def stays(function: str) -> bool:
        lines = [line for line in function.splitlines() if line[:1] not in ("", "#", ":")]
        return len(lines) < 3 or int(lines[2]) >= SMALL_COUNTERS or any(map(int, lines[3:3 + int(lines[2])]))

    return f"{kind}\n:ir\n" + "\n\n".join(function for function in functions.split("\n\n") if stays(function))


def look_after(server: cluster.Cluster) -> None:
    """What operators wait for: a snapshot, starts with and without what the process before has left, and a compaction."""
    def ask(*arguments: str) -> None:
        command = [str(server.binary), "ctl", "--endpoints", server.client(0), "--command-timeout", "600s", *arguments]
        subprocess.run(command, check=True, capture_output=True)

    server.run("fill", 0, ["fill", "--batch", "100", "--prefix", "/many/", "--keys", "300000", "--value-bytes", "100"], None, 1)
    ask("snapshot", "save", str(server.directory / "snapshot.db"))
    for is_left in (True, False):
        server.stop()
        if not is_left:
            shutil.rmtree(server.directory / "m0" / "member" / "state" / "records")
        server.start_all()
    ask("compact", "--physical", str(compare.revision(server.client(0))))


def run_members(kelson: Path, load: Path, directory: Path, members: int) -> None:
    """Puts load on so many members, and ends them, by which each writes what it has counted."""
    servers = cluster.Cluster(f"{members} recording", kelson, directory, load, [], members)
    try:
        servers.start_all()
        leader = servers.leader()
        servers.run("fill", leader, ["fill"], None, 1)
        servers.run("fill", leader, ["fill", *OBJECTS], None, 1)
        workloads = THREE_MEMBERS if members > 1 else [(arguments, False) for arguments in ONE_MEMBER]
        for arguments, is_spread in workloads:
            print(f"{members} member(s): {' '.join(arguments)}", flush=True)
            servers.run(arguments[0], list(range(members)) if is_spread else leader, arguments, SECONDS, 1)
        if members == 1:
            look_after(servers)
    finally:
        servers.stop()


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__.splitlines()[0])
    parser.add_argument("--load", type=Path, help="a built load generator, instead of building it")
    parser.add_argument("--profdata", type=Path, help="llvm-profdata of the LLVM that `rustc -vV` names, instead of the toolchain's")
    options = parser.parse_args()
    tool = options.profdata or profdata_tool()
    load = options.load or compare.built(["bench", "--no-run", "--bench", "load"], "load")
    with tempfile.TemporaryDirectory(prefix="kelson-profile-") as scratch:
        counts = Path(scratch) / "counts"
        os.environ["KELSON_RECORD_PROFILE"] = str(counts)
        # A program that an earlier run has built would write to that run's directory.
        os.environ["LLVM_PROFILE_FILE"] = str(counts / "%m.profraw")
        # Apart from what is built without counting, which cargo could not tell from it.
        recording = str(compare.REPOSITORY / "target" / "recording")
        kelson = compare.built(["build", "--release", "--bin", "kelson", "--target-dir", recording], "kelson")
        for members in (1, 3):
            directory = Path(scratch) / str(members)
            directory.mkdir()
            run_members(kelson, load, directory, members)
        files = [str(path) for path in counts.glob("*.profraw")]
        # The compiler warns of these in each build.
        left_out, text = "--no-function=partition_point", Path(scratch) / "text"
        subprocess.run([str(tool), "merge", "--text", left_out, "-o", str(text), *files], check=True)
        text.write_text(without_small_idlers(text.read_text()))
        subprocess.run([str(tool), "merge", "-o", str(PROFILE), str(text)], check=True)
        # Cargo looks at the compiler alone.
        PROFILE.with_name("rustc").touch()
    print(f"{PROFILE.relative_to(compare.REPOSITORY)}: {PROFILE.stat().st_size / 1e6:.1f} MB")


if __name__ == "__main__":
    main()
