"""Runs a program from benches/embedded/, which embeds one durable member and times its calls."""

from .. import host
from ..results import P50, RATE, TIME, Samples
from ..trial import Trial


def measure(trial: Trial, transport: str, data: str, period: float) -> list[list[str]]:
    output = host.run(trial.binary, transport, trial.directory / f"{transport}-{data}", f"{period:f}")
    return [line.split() for line in output.splitlines()]


def calls(trial: Trial) -> Samples:
    for transport in filter(trial.wants, ("in-process", "channel", "TCP")):
        # A period of 0 writes once, so both servers restart with the same data.
        for row in ("First start", "Restart"):
            [(_, seconds)] = measure(trial, transport, "starts", 0)
            yield TIME, f"{row}, {transport}", float(seconds)
        for operation, callers, seconds, rate in measure(trial, transport, "calls", trial.options.seconds)[1:]:
            row = f"{operation}, {transport}" + ("" if callers == "1" else f", {callers} callers")
            yield P50, row, float(seconds) * 1000
            yield RATE, row, float(rate)
