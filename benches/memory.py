"""Resident memory, disk and restarts of etcd and kelson beside each other; `compare.py --memory` runs it.

For each of two sets of data a server is started afresh and goes through the stages of a member's life: idle, loaded with one
put a request, restarted, a third of its keys overwritten and the history compacted. The other server follows with the same.
Memory is read twice a second all the while, and drawn. Then clients come instead of data: connections, watchers and leases.
"""

import http.client
import json
import os
import re
import subprocess
import threading
import time
from dataclasses import dataclass, field
from pathlib import Path

SETTLE_SECONDS = 12
SAMPLE_SECONDS = 0.5
LOAD_TIMEOUT_SECONDS = 1800
HOLD_SECONDS = 10
PLOT_WIDTH, PLOT_HEIGHT, PLOT_MARGIN = 900, 320, 50
COLOURS = ["#d1495b", "#1f77b4"]


@dataclass(frozen=True)
class Data:
    """What is put into a server."""

    name: str
    keys: int
    value_bytes: int


SETS = [Data("1,000,000 × 100 B", 1_000_000, 100), Data("100,000 × 2 KiB", 100_000, 2048)]


@dataclass
class Life:
    """What one server's process took."""

    figures: dict[str, float] = field(default_factory=dict)
    # Seconds since the start, resident megabytes, and the stages' names at their begin.
    samples: list[tuple[float, float]] = field(default_factory=list)
    stages: list[tuple[float, str]] = field(default_factory=list)


class Watcher:
    """Reads a server's memory in the background; a restart in between only leaves a gap."""

    def __init__(self, server, life: Life):
        self.server, self.life = server, life
        self.started, self.done = time.monotonic(), threading.Event()
        self.thread = threading.Thread(target=self.run, daemon=True)
        self.thread.start()

    def run(self) -> None:
        while not self.done.wait(SAMPLE_SECONDS):
            process = self.server.process
            if process is not None and process.poll() is None:
                self.life.samples.append((time.monotonic() - self.started, resident(process.pid)))

    def stage(self, name: str) -> None:
        self.life.stages.append((time.monotonic() - self.started, name))

    def stop(self) -> None:
        self.done.set()
        self.thread.join()


def resident(pid: int) -> float:
    """Megabytes; 0 when the process has just ended."""
    try:
        found = re.search(r"VmRSS:\s+(\d+)", Path(f"/proc/{pid}/status").read_text())
    except OSError:
        return 0.0
    return int(found[1]) / 1024 if found else 0.0


def cpu_seconds(pid: int) -> float:
    fields = Path(f"/proc/{pid}/stat").read_text().rsplit(")", 1)[1].split()
    return (int(fields[11]) + int(fields[12])) / os.sysconf("SC_CLK_TCK")


def written(pid: int) -> float:
    """Megabytes that the process had the kernel write to disks."""
    return int(re.search(r"\nwrite_bytes: (\d+)", Path(f"/proc/{pid}/io").read_text())[1]) / 1e6


def on_disk(directory: Path) -> float:
    """Megabytes of blocks below a directory; of a file with two names, as kelson's records have, once."""
    blocks = {}
    for path in directory.rglob("*"):
        try:
            found = path.stat()
        except OSError:
            continue  # Renamed or removed just now.
        blocks[found.st_dev, found.st_ino] = found.st_blocks
    return sum(blocks.values()) * 512 / 1e6


def live(server, load: Path, etcdctl: Path, data: Data) -> Life:
    """Takes a server through all stages."""
    life = Life()
    watcher = Watcher(server, life)
    control = [str(etcdctl), "--endpoints", "", "--command-timeout", "600s"]

    def settle(name: str) -> None:
        time.sleep(SETTLE_SECONDS)
        life.figures[name] = resident(server.process.pid)

    def fill(keys: int) -> None:
        subprocess.run([str(load), "--endpoint", f"127.0.0.1:{server.port}", "fill", "--batch", "1", "--clients", "100",
                        "--conns", "10", "--keys", str(keys), "--value-bytes", str(data.value_bytes)],
                       check=True, capture_output=True, timeout=LOAD_TIMEOUT_SECONDS)

    def ctl(*arguments: str) -> str:
        control[2] = f"http://127.0.0.1:{server.port}"
        return subprocess.run([*control, *arguments], check=True, capture_output=True, text=True).stdout

    def restart() -> None:
        server.stop()
        watcher.stage("restarted")
        begun = time.monotonic()
        server.start(load)
        life.figures["restart to first answer, s"] = time.monotonic() - begun
        life.figures["… CPU s"] = cpu_seconds(server.process.pid)

    try:
        watcher.stage("idle")
        server.start(load)
        settle("fresh, idle")
        watcher.stage("loading")
        fill(data.keys)
        settle("after loading")
        life.figures["disk, MB"] = on_disk(server.directory / "data")
        life.figures["bytes written, MB"] = written(server.process.pid)
        watcher.stage("snapshot")
        begun = time.monotonic()
        snapshot = server.directory / "snapshot.db"
        ctl("snapshot", "save", str(snapshot))
        life.figures["snapshot save, s"] = time.monotonic() - begun
        snapshot.unlink()
        restart()
        settle("after a restart")
        watcher.stage("overwriting")
        fill(data.keys * 3 // 10)
        revision = re.search(r'"revision":(\d+)', ctl("get", "none", "-w", "json"))[1]
        watcher.stage("compacted")
        ctl("compact", revision)
        settle("30 % overwritten, compacted")
    finally:
        watcher.stop()
        server.stop()
    return life


CLIENTS = {
    "10,000 connections": (10_000, ["get", "--clients", "10000", "--conns", "10000", "--rate", "1000"]),
    "20,000 watchers on 200 streams": (20_000, ["watch-prefixes", "--watchers", "20000", "--streams", "200", "--rate", "10"]),
    "20,000 watchers, each a stream": (20_000, ["watch-prefixes", "--watchers", "20000", "--streams", "20000", "--watch-conns",
                                                "200", "--rate", "10"]),
}
LEASES = 20_000


def attended(server, load: Path) -> dict[str, float]:
    """Kilobytes that each of many connections, watchers and leases takes, each kind on a process of its own."""
    figures = {}

    def begin() -> float:
        server.start(load)
        subprocess.run([str(load), "--endpoint", f"127.0.0.1:{server.port}", "fill"], check=True, capture_output=True)
        time.sleep(SETTLE_SECONDS)
        return resident(server.process.pid)

    for name, (count, arguments) in CLIENTS.items():
        before = begin()
        holder = subprocess.Popen([str(load), "--endpoint", f"127.0.0.1:{server.port}", "--json", "--seconds", str(3 * HOLD_SECONDS),
                                   *arguments], stdout=subprocess.PIPE, stderr=subprocess.PIPE, text=True)
        most = 0.0
        while holder.poll() is None:
            most = max(most, resident(server.process.pid))
            time.sleep(SAMPLE_SECONDS)
        output, errors = holder.communicate()
        if holder.returncode != 0:
            raise RuntimeError(f"{name} on {server.label}: {output} {errors}")
        figures[name] = (most - before) * 1024 / count
        server.stop()
    before = begin()
    asked = http.client.HTTPConnection("127.0.0.1", server.port)
    for _ in range(LEASES):
        asked.request("POST", "/v3/lease/grant", json.dumps({"TTL": 3600}))
        if b'"ID"' not in asked.getresponse().read():
            raise RuntimeError(f"{server.label} grants no lease")
    time.sleep(SETTLE_SECONDS)
    figures[f"{LEASES:,} leases"] = (resident(server.process.pid) - before) * 1024 / LEASES
    server.stop()
    return figures


def attended_table(servers: dict[str, dict[str, float]]) -> str:
    """A Markdown table of what [`attended`] found."""
    lines = [f"| resident kB each | {' | '.join(servers)} | ratio |", "|---|" + "---:|" * (len(servers) + 1)]
    for name in next(iter(servers.values())):
        values = [figures[name] for figures in servers.values()]
        # A collector of garbage may give back more meanwhile than they take.
        ratio = f"{values[-1] / values[0]:.2f}" if values[0] > 0 else "—"
        lines.append(f"| {name} | {' | '.join(f'{value:.2f}' for value in values)} | {ratio} |")
    return "\n".join(lines)


def table(lives: dict[str, dict[str, Life]]) -> str:
    """A Markdown table for each set of data; without a unit a figure is resident memory in MB."""
    lines = []
    for data in SETS:
        of_set = {label: sets[data.name] for label, sets in lives.items() if data.name in sets}
        if len(of_set) != len(lives):
            continue
        lines += [f"| {data.name} | {' | '.join(of_set)} | ratio |", "|---|" + "---:|" * (len(of_set) + 1)]
        for name in next(iter(of_set.values())).figures:
            values = [life.figures[name] for life in of_set.values()]
            shown = " | ".join(f"{value:.2f}" if value < 10 else f"{value:,.0f}" for value in values)
            lines.append(f"| {name} | {shown} | {values[-1] / max(values[0], 1e-9):.2f} |")
        lines.append("")
    return "\n".join(lines)


def plot(data: Data, lives: dict[str, Life]) -> str:
    """Memory over time as SVG. The servers' stages take different times: each has its marks in its own colour."""
    seconds = max(at for life in lives.values() for at, _ in life.samples)
    most = max(size for life in lives.values() for _, size in life.samples)
    width, height = PLOT_WIDTH - 2 * PLOT_MARGIN, PLOT_HEIGHT - 2 * PLOT_MARGIN

    def x(at: float) -> float:
        return PLOT_MARGIN + at / seconds * width

    def y(size: float) -> float:
        return PLOT_HEIGHT - PLOT_MARGIN - size / most * height

    parts = [f'<svg xmlns="http://www.w3.org/2000/svg" viewBox="0 0 {PLOT_WIDTH} {PLOT_HEIGHT}" font-family="sans-serif" '
             f'font-size="11"><rect width="100%" height="100%" fill="white"/>'
             f'<text x="{PLOT_MARGIN}" y="20" font-size="14">Resident memory, MB, over seconds: {data.name}</text>']
    for share in (0, 0.25, 0.5, 0.75, 1):
        size = most * share
        parts.append(f'<line x1="{PLOT_MARGIN}" x2="{PLOT_WIDTH - PLOT_MARGIN}" y1="{y(size):.0f}" y2="{y(size):.0f}" '
                     f'stroke="#ddd"/><text x="{PLOT_MARGIN - 6}" y="{y(size) + 4:.0f}" text-anchor="end">{size:.0f}</text>'
                     f'<text x="{x(seconds * share):.0f}" y="{PLOT_HEIGHT - 30}" text-anchor="middle">'
                     f'{seconds * share:.0f}</text>')
    for place, (label, life) in enumerate(lives.items()):
        colour = COLOURS[place % len(COLOURS)]
        points = " ".join(f"{x(at):.1f},{y(size):.1f}" for at, size in life.samples)
        parts.append(f'<polyline points="{points}" fill="none" stroke="{colour}" stroke-width="1.5"/>'
                     f'<text x="{PLOT_WIDTH - PLOT_MARGIN}" y="{20 + 14 * place}" fill="{colour}" text-anchor="end">{label}</text>')
        for at, name in life.stages:
            parts.append(f'<text x="{x(at):.0f}" y="{PLOT_HEIGHT - 16 + 11 * place}" fill="{colour}" font-size="9">'
                         f'|{name}</text>')
    return "\n".join([*parts, "</svg>\n"])
