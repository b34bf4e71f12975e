"""Formats results as Markdown tables, and parses such tables."""

import re
from statistics import median

from .results import Row, Table

SERVERS = ("etcd", "before", "kelson")
# Medians that differ by a smaller factor are within the noise.
NOISE_FACTOR = 1.1
RUN_COLUMN = "Run"
FULL_RUN = "full"
# The cells of a Markdown table, starting with its header.
Cells = list[list[str]]


def number(value: float) -> str:
    return f"{value:,.0f}" if value >= 100 else f"{value:.3g}"


def markdown(header: list[str], rows: list[list[str]]) -> str:
    first, *rest = (f"| {' | '.join(cells)} |" for cells in [header, *rows])
    return "\n".join([first, "|---|" + "--:|" * (len(header) - 1), *rest])


def cell(values: list[float] | None) -> str:
    if not values:
        return "–"
    low, high = number(min(values)), number(max(values))
    return number(median(values)) + (f" ({low}–{high})" if low != high else "")


def is_noise(first: list[float], second: list[float]) -> bool:
    """Returns true if the medians are close, or if the ranges of the rounds overlap."""
    low, high = sorted((first, second), key=median)
    return median(high) < NOISE_FACTOR * median(low) or min(high) <= max(low)


def ratio(row: Row, baseline: str) -> str:
    if "kelson" not in row or baseline not in row or not median(row[baseline]):
        return "–"
    note = " (noise)" if is_noise(row["kelson"], row[baseline]) else ""
    return f"{median(row['kelson']) / median(row[baseline]):.2f}{note}"


def render(metric: str, table: Table, servers: tuple[str, ...] = SERVERS) -> str:
    present = [server for server in servers if any(server in row for row in table.values())]
    baselines = [server for server in present if server != "kelson"]
    rows = [
        [name, *(cell(row.get(server)) for server in present), *(ratio(row, server) for server in baselines)]
        for name, row in table.items()
    ]
    return markdown([metric, *present, *(f"kelson ÷ {server}" for server in baselines)], rows)


def parse(block: str, run: str = FULL_RUN) -> dict[str, Cells]:
    """Returns a block's tables by metric. A table without a run column gets one, filled with `run`."""
    found = {}
    for table in re.findall(r"(?:^\|.*\n?)+", block, re.MULTILINE):
        header, _, *rows = (line.strip("| ").split(" | ") for line in table.splitlines())
        if header[-1] != RUN_COLUMN:
            header.append(RUN_COLUMN)
            rows = [[*row, run] for row in rows]
        found[header[0]] = [header, *rows]
    return found


def median_of(text: str) -> float:
    """Reads the median from the output of `cell`."""
    return float(text.split()[0].replace(",", ""))
