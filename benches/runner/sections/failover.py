"""The pause in writes and the failed calls when the leader of three members is killed or frozen."""

import itertools
import os
import signal
import time
from collections.abc import Callable
from concurrent.futures import Future, ThreadPoolExecutor

from launcher import REQUEST_ERRORS, encode

from .. import tls
from ..cluster import TIMEOUT_SECONDS, Member, form
from ..results import Samples
from ..trial import Trial

GAP = "Longest gap between acknowledged puts, ms"
FAILED = "Failed calls per fault"
# The signal and the number of faults per round.
FAULTS = {"Killed leader": (signal.SIGKILL, 17), "Frozen leader": (signal.SIGSTOP, 5)}
CALL_INTERVAL_SECONDS = 0.005
# etcdctl's default.
CALL_TIMEOUT_SECONDS = 5
# The length of the load before the fault, and after the recovery.
MARGIN_SECONDS = 0.5
LEASE = 1


def put(member: Member) -> None:
    member.call("kv/put", CALL_TIMEOUT_SECONDS, key=encode("key"), value=encode("value"))


def get(member: Member) -> None:
    member.revision(CALL_TIMEOUT_SECONDS)


def keep_alive(member: Member) -> None:
    # A stream reports its error in the body.
    response = member.call("lease/keepalive", CALL_TIMEOUT_SECONDS, ID=LEASE)
    if "TTL" not in response.get("result", {}):
        raise ConnectionError(f"lease/keepalive: {response}")


def measure(leader: Member, survivors: list[Member], fault: signal.Signals) -> tuple[float, int]:
    """Returns the longest gap in seconds, and the number of failed calls.

    Calls start at a fixed rate and are never retried, so a lost call does not lengthen the gap.
    """
    # The start and end of each acknowledged put.
    puts: list[tuple[float, float]] = []
    outcomes: list[Future[bool]] = []
    calls = itertools.cycle(itertools.product((put, get, put, keep_alive), survivors))

    def fails(call: Callable[[Member], None], member: Member) -> bool:
        began = time.monotonic()
        try:
            call(member)
        except REQUEST_ERRORS:
            return True
        if call is put:
            puts.append((began, time.monotonic()))
        return False

    def load(pool: ThreadPoolExecutor) -> None:
        """Sends calls until the margin has passed since a new put was acknowledged."""
        since = time.monotonic()
        while not any(since < began and ended + MARGIN_SECONDS < time.monotonic() for began, ended in puts):
            if time.monotonic() > since + TIMEOUT_SECONDS:
                raise RuntimeError("the surviving members acknowledge no put")
            outcomes.append(pool.submit(fails, *next(calls)))
            time.sleep(CALL_INTERVAL_SECONDS)

    with ThreadPoolExecutor(round(CALL_TIMEOUT_SECONDS / CALL_INTERVAL_SECONDS)) as pool:
        load(pool)
        if not leader.is_leader():
            raise RuntimeError("the leader changed before the fault")
        os.kill(leader.pid, fault)
        os.waitid(os.P_PID, leader.pid, os.WEXITED | os.WSTOPPED | os.WNOWAIT)
        load(pool)
    gaps = (after - before for before, after in itertools.pairwise(sorted(ended for _, ended in puts)))
    return max(gaps), sum(outcome.result() for outcome in outcomes)


def failed_leader(trial: Trial) -> Samples:
    with trial.members(3) as members:
        tls.secure_peers(members, trial.directory)
        form(members)[0].call("lease/grant", ID=LEASE, TTL=3600)
        for row, (fault, count) in FAULTS.items():
            for _ in range(trial.scaled(count) if trial.wants(row) else 0):
                leader, *survivors = sorted(members, key=Member.is_leader, reverse=True)
                gap_seconds, failed = measure(leader, survivors, fault)
                yield GAP, row, gap_seconds * 1000
                yield FAILED, row, failed
                leader.kill()
                leader.start()
