#!/usr/bin/env python3
"""Has hostile clients attack the leader of three members, and prints what an innocent one feels meanwhile: Markdown tables.

    benches/siege.py                        a quarter of an hour: each attack, and all together, on all cores and on one
    benches/siege.py --target etcd          the same for etcd 3.7.3
    benches/siege.py --only together --rounds 5

On one core means all three members on the same one; the attackers have the others. The attacks are those of `jepsen siege`
(jepsen/README.md). Exit code 1 where the term has changed or the innocent was not served. Needs what benches/compare.py needs.
"""

import os
import subprocess
import sys
from pathlib import Path

import compare
from cluster import MEMBERS, Cluster

# Of one run of `jepsen siege`. Behind some attacks etcd does not answer for minutes.
RUN_TIMEOUT_SECONDS = 1800


def besiege(cluster: Cluster, jepsen: list[str], arguments: list[str]) -> bool:
    """Attacks whoever leads now; whether it bore that."""
    leader = cluster.leader()
    command = [*jepsen, "siege", cluster.client(leader), "--pid", str(cluster.processes[leader].pid), *arguments]
    return subprocess.run(command, timeout=RUN_TIMEOUT_SECONDS, check=False).returncode == 0


def main() -> None:
    parser = compare.command_line(__doc__)
    parser.add_argument("--target", choices=["kelson", "etcd"], default="kelson")
    parser.add_argument("--cores", choices=["all", "one"], help="only so (both)")
    parser.add_argument("--only", metavar="ATTACKS", help="only these attacks, such as lists,metrics; or `together`")
    parser.add_argument("--seconds", type=int, default=12, help="length of an attack (12)")
    parser.add_argument("--rounds", type=int, default=3, help="how often all attacks come together (3)")
    parser.add_argument("--jepsen", type=Path, help="a built harness, instead of building it")
    options = parser.parse_args()
    first, *others = sorted(os.sched_getaffinity(0))
    if options.cores != "all" and not others:
        sys.exit("members and attackers cannot be kept apart on one core: use --cores all")
    binary = compare.etcd_binary() if options.target == "etcd" else compare.kelson_binary(options)
    load = compare.load_binary(options)
    jepsen = options.jepsen or compare.built(["build", "--manifest-path", "jepsen/Cargo.toml"], "jepsen")
    length = ["--time", f"{options.seconds}s"]
    runs = [[*length, "--together"]] * options.rounds if options.only in (None, "together") else []
    if options.only != "together":
        runs.insert(0, [*length, *(["--only", options.only] if options.only else [])])
    borne = []
    for cores in [options.cores] if options.cores else ["all", "one"]:
        print(f"\n{options.target}, {'all members on one core' if cores == 'one' else 'all cores for all'}:\n", flush=True)
        with compare.scratch(options, "siege") as directory:
            cluster = Cluster(options.target, binary, directory, load, [])
            attackers = [str(jepsen)]
            if cores == "one":
                cluster.launchers = [["taskset", "--cpu-list", str(first)]] * MEMBERS
                attackers = ["taskset", "--cpu-list", ",".join(map(str, others)), *attackers]
            try:
                cluster.start_all()
                borne += [besiege(cluster, attackers, arguments) for arguments in runs]
            finally:
                cluster.stop()
    sys.exit(0 if all(borne) else 1)


if __name__ == "__main__":
    main()
