"""Reads the table that `jepsen siege` prints, and judges kelson's latency against etcd's."""

import re
import statistics
from dataclasses import dataclass

from .results import P99, Result

SLOWEST = "Slowest request, ms"
# Most attacks cost a few milliseconds, which is less than the noise. Only the worst one is judged.
WORST_ATTACK = "Worst attack"
# The harness gives up on a request after this time, and on a silent server after two minutes.
DEADLINE_MS = 10_000
NO_RECOVERY = "the server did not recover after an attack"
# A progress line. Without one, the server may never have responded.
ATTACK = re.compile(r"^\[ *\d+ s\] \[\w", re.MULTILINE)
ROW = re.compile(
    r"^\| (?P<attack>[^|]+) \| \d+ → \d+ "
    r"\| [\d.]+ / (?P<put_p99>[\d.]+) / (?P<put_max>[\d.]+) "
    r"\| [\d.]+ / (?P<get_p99>[\d.]+) / (?P<get_max>[\d.]+) "
    r"\| (?P<keep_alive_max>\d+), (?P<health_max>\d+) \| (?P<failed>\d+) \|",
    re.MULTILINE,
)


@dataclass(frozen=True)
class Probe:
    """What the well-behaved client saw during all attacks of one run."""

    p99_ms: float
    slowest_ms: float
    failed: int


def parse(output: str) -> Probe:
    """Returns the worst figures of all attacks. A server that stopped responding is as slow as the deadline."""
    if NO_RECOVERY in output and ATTACK.search(output):
        return Probe(p99_ms=DEADLINE_MS, slowest_ms=DEADLINE_MS, failed=1)
    rows = list(ROW.finditer(output))
    if all(row["attack"] == "none" for row in rows):
        raise RuntimeError("`jepsen siege` finished no attack")
    maxima = ("put_max", "get_max", "keep_alive_max", "health_max")
    return Probe(
        p99_ms=max(float(row[name]) for row in rows for name in ("put_p99", "get_p99")),
        slowest_ms=max(float(row[name]) for row in rows for name in maxima),
        failed=sum(int(row["failed"]) for row in rows),
    )


def compare(result: Result) -> list[str]:
    """Prints the medians of the rounds, and returns a failure for each one in which etcd is ahead."""
    failures = []
    for metric in (P99, SLOWEST):
        row = result.tables.get(metric, {}).get(WORST_ATTACK, {})
        if not {"etcd", "kelson"} <= row.keys():
            failures.append(f"{metric}: a server has no result")
            continue
        kelson = statistics.median(row["kelson"])
        etcd = statistics.median(row["etcd"])
        comparison = f"{metric}: kelson {kelson:.0f}, etcd {etcd:.0f}"
        print("FAIL" if kelson > etcd else "ok", comparison, flush=True)
        if kelson > etcd:
            failures.append(comparison)
    return failures
