"""Lists, sorts and replays on one member whose values are in its files, not in its memory."""

from ..results import CPU_TIME, TIME, Samples
from ..trial import Trial

WATCHERS = 8
SETTLE_PERIODS = 0.4
LIST_PERIODS = 0.3


def on_store(trial: Trial, keys: int, values: str, rows: dict[str, str]) -> Samples:
    if not any(map(trial.wants, rows)):
        return
    with trial.members(1) as (member,):
        member.start()
        trial.fill(member, keys, values)
        # A restart drops the recent values that a member keeps in memory.
        member.stop()
        member.start()
        trial.settle(SETTLE_PERIODS)
        for row in filter(trial.wants, rows):
            with trial.profiled(row, [member]):
                report = trial.load(member, f"{rows[row]} --keys {keys} --pid {member.pid}")
            yield CPU_TIME, row, report["clients"] * report["server"]["cpu_per_operation"] / 1000
            yield TIME, row, report["latency"]["mean"] / 1e6


def from_files(trial: Trial) -> Samples:
    repeated = f"--clients 1 --warm-up 0.1 --seconds {LIST_PERIODS * trial.options.seconds}"
    replay = f"replay --clients {WATCHERS} --conns {WATCHERS} --requests {WATCHERS} --warm-up 0"
    for count, resource, name in ((200_000, "events", "Events of 600"), (100_000, "configmaps", "ConfigMaps of 1,500")):
        keys = trial.scaled(count)
        objects = f"{keys:,} {name} bytes"
        rows = {f"List of {objects}": f"range-full {repeated}", f"RangeStream of {objects}": f"range-stream {repeated}"}
        if resource == "configmaps":
            rows[f"{WATCHERS} watchers replaying {objects}"] = replay
        yield from on_store(trial, keys, f"--objects {resource} --scattered", rows)

    keys = trial.scaled(1000)
    rows = {f"List of {keys:,} small values between large ones": f"range-full {repeated}"}
    yield from on_store(trial, keys, "--value-bytes 8 --filler-bytes 200000 --batch 1", rows)

    keys = trial.scaled(100_000)
    rows = {f"First ten by value of {keys:,} values that begin alike": f"first-by-value --limit 10 {repeated}"}
    yield from on_store(trial, keys, "--objects events --common-bytes 200 --scattered", rows)
