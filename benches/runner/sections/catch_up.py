"""The time until a lagging follower or a new member serves current data."""

import contextlib
import http.client
import re

from launcher import free_port

from .. import host
from ..cluster import Member, form
from ..results import TIME, Samples
from ..trial import Trial

VALUES = "--value-bytes 1000"
METRICS_INTERVAL_SECONDS = 0.1


def reported_revision(address: str, timeout: float) -> float:
    with contextlib.closing(http.client.HTTPConnection(address, timeout=timeout)) as connection:
        connection.request("GET", "/metrics")
        found = re.search(rb"\netcd_debugging_mvcc_current_revision (\S+)", connection.getresponse().read())
    return float(found[1]) if found else 0


def catch_up(trial: Trial, member: Member, revision: int) -> float:
    """Returns the seconds from the launch to the first serializable read at `revision`.

    etcd serves only after it has published its attributes through Raft. After a snapshot, that
    sometimes takes 7 s or more. To exclude this stall, etcd may report the revision in its metrics.
    """
    metrics = f"127.0.0.1:{free_port()}"
    member.flags.append(f"--listen-metrics-urls=http://{metrics}")

    def is_current() -> bool:
        if trial.server != "etcd":
            return member.revision(serializable=True) >= revision
        try:
            return member.revision(METRICS_INTERVAL_SECONDS, serializable=True) >= revision
        except TimeoutError:
            return reported_revision(metrics, member.timeout_seconds) >= revision

    return host.timed(member.launch) + host.timed(lambda: member.wait(is_current))


def join(trial: Trial, learner: Member, leader: Member) -> float:
    """Adds a learner, which leaves the quorum unchanged. Returns its catch-up time."""
    leader.call("cluster/member/add", peerURLs=[learner.peer_url], isLearner=True)
    learner.initial_cluster = [*leader.initial_cluster, learner]
    learner.flags.append("--initial-cluster-state=existing")
    return catch_up(trial, learner, leader.revision())


def lagging_follower(trial: Trial, puts: int, link_ms: float) -> float:
    with trial.members(3, link_ms) as members:
        leader, follower, _ = form(members)
        follower.kill()
        trial.load(leader, f"put --requests {puts} --keys {puts} --clients 1000 --warm-up 0")
        trial.settle(0.5)
        return catch_up(trial, follower, leader.revision())


def new_member(trial: Trial, keys: int, link_ms: float) -> float:
    with trial.members(2, link_ms) as (leader, learner):
        leader.start()
        trial.fill(leader, keys, VALUES)
        trial.settle(2)
        return join(trial, learner, leader)


def followers_and_new_members(trial: Trial) -> Samples:
    puts, keys = trial.scaled(100_000), trial.scaled(500_000)
    for link_ms in trial.link_delays(0, 15):
        links = f", {link_ms:g} ms links" if link_ms else ""
        if trial.wants(row := f"Follower that missed {puts:,} puts{links}"):
            yield TIME, row, lagging_follower(trial, puts, link_ms)
        if trial.wants(row := f"New member with {keys / 1000:g} MB{links}"):
            yield TIME, row, new_member(trial, keys, link_ms)
