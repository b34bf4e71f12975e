"""Latency of three members with delayed links and slow disks."""

from ..cluster import form
from ..results import P50, P99, Samples
from ..trial import Report, Trial

FSYNC_MS, SLOW_FSYNC_MS = 2, 200
KEYS = 1000
LEADER, FOLLOWER = "the leader", "a follower"
COMMON_ROWS = [("put", 16, LEADER), ("put", 16, FOLLOWER), ("get", 16, LEADER)]
ALL_ROWS = [("put", 1, LEADER), ("put", 256, LEADER), *COMMON_ROWS, ("get", 16, FOLLOWER)]
# By link delay in ms: between zones and between regions. Any other delay runs all rows.
ROWS: dict[float, list[tuple[str, int, str]]] = {1: [ALL_ROWS[0], *COMMON_ROWS], 15: ALL_ROWS[1:]}


def quantiles(row: str, report: Report) -> Samples:
    yield P50, row, report["latency"]["p50"] / 1000
    yield P99, row, report["latency"]["p99"] / 1000


def describe(workload: str, clients: int, place: str) -> str:
    return f"{workload.capitalize()}, {clients} client{'s' * (clients > 1)} at {place}"


def delayed_links(trial: Trial) -> Samples:
    for link_ms in trial.link_delays(*ROWS):
        with trial.members(3, link_ms, FSYNC_MS) as members:
            leader, follower, _ = form(members)
            trial.fill(leader, KEYS)
            for workload, clients, place in ROWS.get(link_ms, ALL_ROWS):
                if trial.wants(row := f"{describe(workload, clients, place)}, {link_ms:g} ms links"):
                    target = leader if place == LEADER else follower
                    report = trial.measure(row, [target], f"{workload} --clients {clients} --keys {KEYS}")
                    if not leader.is_leader():
                        raise RuntimeError("the leader changed during the measurement")
                    yield from quantiles(row, report)


def slow_leader_disk(trial: Trial) -> Samples:
    with trial.members(3, 1, FSYNC_MS) as members:
        for member in members:
            # Only a member that starts with a delay can change it later.
            member.disk.delay_ms = max(member.disk.delay_ms, 0.001)
        leader, _, _ = form(members)
        leader.disk.delay_ms = SLOW_FSYNC_MS
        for clients in (1, 16):
            row = f"{describe('put', clients, LEADER)}, {SLOW_FSYNC_MS} ms fsync on the leader"
            yield P50, row, trial.measure(row, [leader], f"put --clients {clients}")["latency"]["p50"] / 1000
