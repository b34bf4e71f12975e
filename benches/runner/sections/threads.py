"""CPU per operation for each thread of a leader, and the throughput that this allows on more cores.

Connections are spread over the I/O threads, and every other name counts as one thread. The estimate
ignores contention between cores, the network, the disk, and larger batches at higher rates.
"""

from collections import defaultdict

from .. import host
from ..cluster import form
from ..results import Samples
from ..trial import Trial
from .operations import KEYS, SIZES

CORES = 16
# The default of --io-threads on such a machine.
IO_THREADS = CORES // 2
MEASURED_IO_THREADS = 4
WORKLOADS = {"Serializable get": "get --serializable", "Get": "get", "Put": "put"}
THREAD_CPU, CEILING = "CPU per operation, µs", f"Estimate for {CORES} cores, operations per second"


def ceiling(micros: dict[str, float]) -> float:
    """Returns the operations per second at which the first thread, or the whole machine, is saturated."""
    busiest = max(cost / IO_THREADS if name == "io" else cost for name, cost in micros.items())
    return 1e6 / max(busiest, sum(micros.values()) / CORES)


def ceilings(trial: Trial) -> Samples:
    if trial.server == "etcd":
        return
    for size, cluster in SIZES.items():
        with trial.members(size) as members:
            for member in members:
                member.flags.append(f"--io-threads={MEASURED_IO_THREADS}")
            leader = form(members)[0]
            trial.fill(leader, KEYS)
            trial.settle()
            for name, workload in WORKLOADS.items():
                before = host.thread_cpu_seconds(leader.pid)
                load = f"{workload} --clients 400 --conns 12 --seconds {trial.options.seconds} --warm-up 0"
                operations = trial.load(leader, load)["operations"]
                micros: dict[str, float] = defaultdict(float)
                for thread, seconds in host.thread_cpu_seconds(leader.pid).items():
                    group = "io" if thread[1].startswith("io-") else thread[1]
                    micros[group] += (seconds - before.get(thread, 0)) * 1e6 / operations
                row = f"{name}, {cluster}"
                yield THREAD_CPU, f"{row}: I/O threads", micros["io"]
                yield THREAD_CPU, f"{row}: Raft thread", micros["raft"]
                yield THREAD_CPU, f"{row}: other threads", sum(micros.values()) - micros["io"] - micros["raft"]
                yield CEILING, row, ceiling(micros)
