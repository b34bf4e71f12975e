"""Draws a table of results as a bar chart. This is the only module that needs Matplotlib."""

import importlib.util
import sys
from pathlib import Path
from statistics import median

from .results import Table
from .tables import number

# Each server's offset within a row, and its colour.
BARS = {"etcd": (-0.2, "#9aa3ad"), "kelson": (0.2, "#1769aa")}


def require_library() -> None:
    if not importlib.util.find_spec("matplotlib"):
        sys.exit("error: the plots need Matplotlib; run `pip install matplotlib`")


def draw(path: Path, metric: str, table: Table) -> None:
    from matplotlib import figure, rc_context  # type: ignore[import-not-found, unused-ignore]

    # A fixed salt and no date make the file reproducible.
    with rc_context({"svg.fonttype": "none", "svg.hashsalt": "kelson", "font.size": 9}):
        chart = figure.Figure(figsize=(8.5, 1 + 0.42 * len(table)), layout="constrained")
        axes = chart.subplots()
        for server, (offset, colour) in BARS.items():
            values = [median(row[server]) for row in table.values()]
            bars = axes.barh([index + offset for index in range(len(table))], values, 0.38, color=colour, label=server)
            axes.bar_label(bars, [number(value) for value in values], padding=3)
        axes.set_yticks(range(len(table)), list(table))
        axes.invert_yaxis()
        axes.margins(x=0.1)
        axes.set_xlabel(f"{metric} (lower is better)")
        axes.spines[["top", "right"]].set_visible(False)
        axes.legend(frameon=False, loc="lower right", bbox_to_anchor=(1, 1), ncol=len(BARS))
        chart.savefig(path, metadata={"Date": None})
