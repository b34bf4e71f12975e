"""What a Kubernetes cluster of so many nodes asks of its store, made of the load generator's workloads at fixed rates.

Each of three API servers has a member, and a third of the objects and of the requests. What one of them writes of nodes and Pods, three
watchers get with its previous value, as the caches of three API servers would. It is a shape and no recording: what is watched is written
by puts where Kubernetes compares first, and only Events are created and deleted.
"""

from dataclasses import dataclass

from cluster import Cluster

API_SERVERS = 3
WATCHED = ["watch-fan-out", "--watchers", str(API_SERVERS), "--streams", str(API_SERVERS), "--prev-kv"]


@dataclass(frozen=True)
class Stream:
    """One kind of requests."""

    name: str
    arguments: list[str]
    resource: str
    # A node's share.
    operations_per_second: float


# Objects a node, and bytes of one.
RESOURCES = {"leases": (1, 500), "minions": (1, 4096), "pods": (10, 2048), "configmaps": (1, 1024), "events": (0, 512)}
STREAMS = [
    Stream("node leases", [*WATCHED, "--clients", "64"], "leases", 1 / 10),
    Stream("node status", [*WATCHED, "--clients", "8"], "minions", 1 / 300),
    Stream("Pod changes", [*WATCHED, "--clients", "64"], "pods", 1 / 20),
    Stream("pages of Pods", ["page-next"], "pods", 1 / 1000),
    Stream("guarded updates, gets, counts", ["kubernetes", "--clients", "8"], "configmaps", 1 / 100),
    Stream("Events with leases", ["lease-life", "--clients", "8"], "events", 1 / 500),
]


def objects(prefix: str, resource: str, nodes: int, api_server: int) -> list[str]:
    each, value_bytes = RESOURCES[resource]
    # No fewer than a stream has clients, of whom each has keys of his own.
    keys = max(each * nodes // API_SERVERS, 8)
    return ["--prefix", f"{prefix}/{resource}/{api_server}/", "--keys", str(keys), "--value-bytes", str(value_bytes), "--incompressible"]


def fill(cluster: Cluster, prefix: str, nodes: int) -> None:
    for resource in (resource for resource, (each, _) in RESOURCES.items() if each):
        cluster.generate([(one % cluster.size, ["fill", "--clients", "2", *objects(prefix, resource, nodes, one)]) for one in range(API_SERVERS)])


def work(cluster: Cluster, prefix: str, nodes: int, seconds: float, seed: int, warm_up_seconds: float = 0) -> list[tuple[int, list[str]]]:
    """The generators, stream by stream and in each API server by API server."""
    return [(one % cluster.size,
             [*stream.arguments, *objects(prefix, stream.resource, nodes, one), "--conns", "1", "--watch-conns", "1",
              "--rate", str(stream.operations_per_second * nodes / API_SERVERS), "--seconds", str(seconds),
              "--warm-up", str(warm_up_seconds), "--seed", str(seed * API_SERVERS + one)])
            for stream in STREAMS for one in range(API_SERVERS)]


def by_stream(reports: list[dict]) -> dict[str, list[dict]]:
    """The reports of the generators of `work`."""
    return {stream.name: reports[place * API_SERVERS:(place + 1) * API_SERVERS] for place, stream in enumerate(STREAMS)}
