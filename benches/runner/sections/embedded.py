"""Runs a program from benches/embedded/, which embeds one durable member and times its calls."""

from .. import host
from ..results import P50, TIME, Samples
from ..trial import Trial


def measure(trial: Trial, transport: str, data: str, period: float) -> dict[str, float]:
    output = host.run(trial.binary, transport, trial.directory / f"{transport}-{data}", f"{period:f}")
    return {name: float(seconds) for name, seconds in map(str.split, output.splitlines())}


def calls(trial: Trial) -> Samples:
    for transport in filter(trial.wants, ("in-process", "TCP")):
        # A period of 0 writes once, so both servers restart with the same data.
        for row in ("First start", "Restart"):
            yield TIME, f"{row}, {transport}", measure(trial, transport, "starts", 0)["Start"]
        seconds = measure(trial, transport, "calls", trial.options.seconds)
        for row in ("Get", "Put"):
            yield P50, f"{row}, {transport}", seconds[row] * 1000
