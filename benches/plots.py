"""Plots as SVG, for the scripts here: lines, and bars in groups."""

import math
from html import escape

WIDTH, HEIGHT, MARGIN, LEGEND = 900, 340, 56, 230
COLOURS = ["#d1495b", "#1f77b4", "#2a9d8f", "#e9a03b", "#6a4c93", "#555555", "#8ab17d", "#b5651d", "#999999", "#c77dff"]

Points = list[tuple[float, float]]


class Axis:
    """Where values lie between two places of the picture. A linear one begins at zero."""

    def __init__(self, values: list[float], start: float, end: float, is_logarithmic: bool):
        self.start, self.end, self.is_logarithmic = start, end, is_logarithmic
        if is_logarithmic:
            powers = [math.log10(value) for value in values if value > 0] or [0]
            self.low = math.floor(min(powers))
            self.high = max(math.ceil(max(powers)), self.low + 1)
            self.ticks = [10.0**power for power in range(self.low, self.high + 1)]
        else:
            most = max(values, default=0) or 1
            unit = 10 ** math.floor(math.log10(most / 5))
            step = next(unit * times for times in (1, 2, 5, 10) if most / (unit * times) <= 6)
            self.ticks = [step * place for place in range(math.ceil(most / step) + 1)]
            self.low, self.high = 0, self.ticks[-1]

    def __call__(self, value: float) -> float:
        if self.is_logarithmic:
            value = math.log10(value) if value > 0 else self.low
        return self.start + (value - self.low) / (self.high - self.low) * (self.end - self.start)


def text(x: float, y: float, words: str, anchor: str = "start", colour: str = "black", size: int = 11) -> str:
    return f'<text x="{x:.0f}" y="{y:.0f}" text-anchor="{anchor}" fill="{colour}" font-size="{size}">{escape(words)}</text>'


def rule(x1: float, y1: float, x2: float, y2: float, colour: str = "#ddd") -> str:
    return f'<line x1="{x1:.0f}" y1="{y1:.0f}" x2="{x2:.0f}" y2="{y2:.0f}" stroke="{colour}"/>'


def tick(value: float) -> str:
    return f"{value:,.0f}" if value >= 1000 else f"{value:g}"


def colour_of(place: int) -> str:
    return COLOURS[place % len(COLOURS)]


def picture(title: str, height: float, parts: list[str]) -> str:
    head = (f'<svg xmlns="http://www.w3.org/2000/svg" viewBox="0 0 {WIDTH} {height:.0f}" font-family="sans-serif">'
            '<rect width="100%" height="100%" fill="white"/>')
    return "\n".join([head, text(MARGIN, 20, title, size=14), *parts, "</svg>\n"])


def lines(title: str, series: dict[str, Points], is_logarithmic: bool = False,
          marks: dict[str, list[tuple[float, str]]] | None = None) -> str:
    """A line for each series. `marks` are words at places of the x axis, in the colour of the series that they are of."""
    points = [point for one in series.values() for point in one]
    x = Axis([at for at, _ in points], MARGIN, WIDTH - LEGEND, is_logarithmic)
    y = Axis([value for _, value in points], HEIGHT - MARGIN, 36, is_logarithmic)
    parts = [rule(x.start, y(value), x.end, y(value)) + text(MARGIN - 6, y(value) + 4, tick(value), "end") for value in y.ticks]
    parts += [text(x(at), y.start + 16, tick(at), "middle") for at in x.ticks]
    for place, (name, own) in enumerate(series.items()):
        colour = colour_of(place)
        path = " ".join(f"{x(at):.1f},{y(value):.1f}" for at, value in own)
        parts.append(f'<polyline points="{path}" fill="none" stroke="{colour}" stroke-width="1.5"/>')
        if len(own) < 10:
            parts += [f'<circle cx="{x(at):.1f}" cy="{y(value):.1f}" r="2.5" fill="{colour}"/>' for at, value in own]
        parts.append(text(x.end + 16, 44 + 15 * place, name, colour=colour))
        parts += [text(x(at), y.start + 30 + 11 * place, f"|{words}", colour=colour, size=9) for at, words in (marks or {}).get(name, [])]
    return picture(title, HEIGHT, parts)


def bars(title: str, groups: dict[str, dict[str, float]], goals: dict[str, float] | None = None) -> str:
    """For each group a bar of each server, on a logarithmic axis; a group's goal is a black stroke."""
    goals = goals or {}
    labels = list(dict.fromkeys(label for group in groups.values() for label in group))
    values = [*goals.values(), *(value for group in groups.values() for value in group.values())]
    x, step, top = Axis(values, 460, WIDTH - MARGIN, True), 11 * len(labels) + 8, 52
    bottom = top + step * len(groups)
    parts = [rule(x(value), top, x(value), bottom) + text(x(value), bottom + 14, tick(value), "middle") for value in x.ticks]
    parts += [text(x.start + 90 * place, 42, label, colour=colour_of(place)) for place, label in enumerate(labels)]
    for row, (name, group) in enumerate(groups.items()):
        y = top + step * row
        parts.append(text(x.start - 8, y + step / 2, name, "end"))
        for label, value in group.items():
            place = labels.index(label)
            parts.append(f'<rect x="{x.start}" y="{y + 11 * place}" width="{x(value) - x.start:.1f}" height="9" fill="{colour_of(place)}"/>'
                         + text(x(value) + 4, y + 11 * place + 8, tick(float(f"{value:.3g}")), size=9))
        if name in goals:
            parts.append(rule(x(goals[name]), y - 2, x(goals[name]), y + step - 7, "black"))
    return picture(title, bottom + 24, parts)
