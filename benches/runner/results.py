"""The results of one section, and their JSON file."""

import json
from collections.abc import Iterator
from dataclasses import asdict, dataclass, field
from pathlib import Path

# Metrics that several sections share. Each metric of a section becomes one table.
P50, P99 = "Median latency, ms", "p99 latency, ms"
CPU, RATE = "CPU per operation, µs", "Operations per second"
TIME, MEMORY, DISK = "Time, s", "Memory, MB", "Disk space, MB"
CPU_TIME = "CPU time, ms"
ANONYMOUS = "Anonymous memory, MB"

# A section yields a metric, a row name and a value for each measurement.
Samples = Iterator[tuple[str, str, float]]
# The value of each round, by server.
Row = dict[str, list[float]]
Table = dict[str, Row]


@dataclass
class Result:
    # The hardware, etcd's version and the SHA-256 of the binaries. One page has one setup.
    setup: dict[str, str]
    arguments: list[str]
    is_standard: bool
    rounds: int
    seconds: float
    tables: dict[str, Table] = field(default_factory=dict)
    failures: list[str] = field(default_factory=list)
    # The rows have their standard workloads, although the run may be short or leave rows out.
    is_comparable: bool = False
    match: str = ""

    def add(self, server: str, metric: str, row: str, value: float) -> None:
        self.tables.setdefault(metric, {}).setdefault(row, {}).setdefault(server, []).append(value)

    def save(self, path: Path) -> None:
        path.parent.mkdir(parents=True, exist_ok=True)
        temporary = path.with_suffix(".tmp")
        temporary.write_text(json.dumps(asdict(self), indent=1) + "\n")
        temporary.replace(path)

    @staticmethod
    def read(path: Path) -> Result:
        return Result(**json.loads(path.read_text()))
