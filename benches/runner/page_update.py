"""Replaces some rows of the Performance page and the README, and names the run in each of them.

The results behind the other rows may no longer exist, so this module edits the page's Markdown.
"""

import re
import sys
from pathlib import Path

from . import page, plots, tables
from .results import Result
from .sections import REPORT

RUN_COLUMN = "Run"
FULL_RUN = "full"
# The cells of a Markdown table, starting with its header.
Cells = list[list[str]]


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


def render(table: Cells) -> str:
    return tables.markdown(table[0], table[1:])


def describe(result: Result) -> str:
    return f"`{result.setup['kelson commit']}`, {result.rounds} × {result.seconds:g} s"


def read(path: Path, setup: str) -> Result:
    """Exits unless the results are comparable with a page whose setup block is `setup`."""
    if not path.is_file():
        sys.exit(f"error: {path} is missing; run `benches/run --only {path.stem}`")
    result = Result.read(path)
    problems = {
        "the run failed": result.failures,
        "no row was measured": not result.tables,
        f"options changed the workload: {' '.join(result.arguments)}": not result.is_comparable,
        "`kelson --version` named no commit": "kelson commit" not in result.setup,
        "the hardware differs from the page's": f"Hardware: {result.setup.get('hardware')}." not in setup,
        "etcd's version differs from the page's": f"etcd {result.setup.get('etcd version')}," not in setup,
    }
    for problem, is_present in problems.items():
        if is_present:
            sys.exit(f"error: cannot update the page from {path}: {problem}")
    return result


def merge(block: str, result: Result) -> dict[str, Cells]:
    """Returns a section's new tables. Old rows remain only if --match left rows out."""
    merged = parse(block) if result.match else {}
    for metric, table in result.tables.items():
        measured = parse(tables.render(metric, table, page.SERVERS), describe(result))[metric]
        merged[metric] = list({row[0]: row for row in merged.get(metric, []) + measured}.values())
    return merged


def medians(cells: list[str]) -> dict[str, list[float]]:
    values = ([float(cell.split()[0].replace(",", ""))] for cell in cells[1:3])
    return dict(zip(page.SERVERS, values, strict=True))


def etcd_ahead(blocks: dict[str, str]) -> str:
    ahead = []
    for name in REPORT:
        for metric, (header, *rows) in parse(blocks[name]).items():
            for row in rows if "etcd" in header else []:
                if "noise" not in row[3] and page.is_etcd_ahead(metric, medians(row)):
                    ahead.append(f"- {page.label(metric, row[0])}")
    return "\n".join(ahead) or page.NEVER_AHEAD


def headlines(block: str, results: dict[str, Result]) -> str:
    (table,) = parse(block).values()
    for index, (section, metric, pattern) in enumerate(page.HEADLINES, start=1):
        for name, row in results[section].tables.get(metric, {}).items() if section in results else []:
            if re.match(pattern, name):
                table[index] = [*page.headline(metric, name, row), describe(results[section])]
                block = render(table)
    return block


def write(directory: Path, sections: list[str], root: Path) -> None:
    blocks = page.read_blocks(root)
    results = {name: read(directory / f"{name}.json", blocks["setup"]) for name in sections}
    if results.keys() & page.PLOTS.keys():
        plots.require_library()
    for name, result in results.items():
        merged = merge(blocks[name], result)
        parts = [render(table) for table in merged.values()]
        if name in page.PLOTS:
            parts.insert(0, page.plot(root, name, {row[0]: medians(row) for row in merged[page.PLOTS[name]][1:]}))
        blocks[name] = "\n\n".join(parts)
    blocks["etcd-ahead"] = etcd_ahead(blocks)
    blocks["headlines"] = headlines(blocks["headlines"], results)
    page.write_blocks(root, blocks)
