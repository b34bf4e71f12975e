"""The sections of each command. A section measures one server once and yields its samples."""

from collections.abc import Callable

from ..results import Samples
from ..trial import Trial
from . import (
    background,
    catch_up,
    control_plane,
    embedded,
    failover,
    large,
    latency,
    migration,
    operations,
    pods,
    published,
    reads,
    restore,
    scaling,
    siege,
    soak,
    storage,
    threads,
)

Section = Callable[[Trial], Samples]

REPORT: dict[str, Section] = {
    "latency": latency.delayed_links,
    "slow-disk": latency.slow_leader_disk,
    "kubernetes": control_plane.api_servers,
    "reads": reads.from_files,
    "pod-churn": pods.captured,
    "cpu": operations.basic,
    "storage": storage.footprint_and_restart,
    "catch-up": catch_up.followers_and_new_members,
    "failover": failover.failed_leader,
    "migration": migration.in_place,
}
COMMANDS: dict[str, dict[str, Section]] = {
    "report": REPORT,
    "workloads": {"operations": operations.extended, "encryption": operations.encrypted},
    "scaling": {
        "keys": scaling.keys,
        "small-values": scaling.small_values,
        "watchers": scaling.watchers,
        "nodes": scaling.nodes,
        "threads": threads.ceilings,
    },
    "background": {"maintenance": background.maintenance, "backup": background.backup},
    "large": {"store": large.store, "new-member": large.new_member},
    "churn": {"compressible": pods.compressible, "incompressible": pods.incompressible},
    "published": {"pod-puts": published.pod_puts, "steady-nodes": published.steady_nodes},
    "history": {"history": pods.history},
    "restart": {"crashes": large.crashes},
    "recovery": {
        "snapshots": storage.large_snapshots,
        "bucket": restore.from_bucket,
        "live-migration": migration.live,
        "trial": migration.replica,
    },
    "embedded": {"calls": embedded.calls},
    "siege": {"each": siege.each, "together": siege.together, "one-core": siege.one_core},
    "soak": {"soak": soak.run},
    "profile": {
        "cpu": operations.basic,
        "operations": operations.extended,
        "kubernetes": control_plane.api_servers,
        "reads": reads.from_files,
    },
}
