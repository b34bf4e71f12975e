"""What `side-by-side` measures, and the share of etcd's CPU that kelson may take for each."""

from dataclasses import dataclass

from floor import Shape

LEADER, FOLLOWER, ALL = "the leader", "a follower", "all members"


@dataclass(frozen=True)
class Data:
    """Keys below one prefix."""

    name: str
    keys: int
    value_bytes: int = 256
    # They must be there before.
    is_filled: bool = True
    # Each generator has them for itself: guarded updates would collide, and watchers get the others' events.
    is_private: bool = False


@dataclass(frozen=True)
class Work:
    """What clients do. Clients, connections and a rate are those of all generators together."""

    name: str
    # The load generator's workload with its options, or `stm` for etcd's `benchmark`.
    command: str
    data: Data
    clients: int
    conns: int
    rate: float | None = None
    # CPU and latency are those of a delivered event.
    is_events: bool = False
    # So many of the generator's operations are one here.
    operations_each: int = 1
    watchers: int = 0


@dataclass(frozen=True)
class Row:
    """One line of a table."""

    members: int
    work: Work
    goal: float | None = None
    where: str = ALL
    p50_goal: float | None = None

    @property
    def name(self) -> str:
        return f"{self.work.name}, on {self.where}" if self.members > 1 else self.work.name


SMALL = Data("small", 10_000)
GUARDED = Data("guarded", 1_000, is_private=True)
WRITTEN = Data("written", 0, is_filled=False, is_private=True)
WATCHED = Data("watched", 100, is_filled=False, is_private=True)
WATCHED_KIB = Data("watched", 100, 1024, is_filled=False, is_private=True)
OBJECTS = Data("objects", 5_000, 1024)
CHANGING = Data("changing", 5_000, 1024, is_private=True)
MANY = Data("many", 400_000, 300)
MILLION = Data("million", 1_000_000, 100)


def of_clients(name: str, command: str, clients: int, data: Data = SMALL) -> Work:
    """Ten clients share a connection, and few have one each."""
    conns = clients if clients <= 20 else clients // 10
    return Work(f"{name}, {clients:,} client{'s' * (clients > 1)}", command, data, clients, conns)


def put(clients: int) -> Work:
    return of_clients("put", "put", clients)


def get(clients: int) -> Work:
    return of_clients("linearizable get", "get", clients)


def mix(clients: int) -> Work:
    return of_clients("Kubernetes mix", "kubernetes", clients, CHANGING)


def events(name: str, watchers: int, options: str, data: Data = WATCHED, rate: float | None = None) -> Work:
    return Work(name, f"watch-fan-out {options}", data, 1, 1, rate, is_events=True, watchers=watchers)


ONE_PUT_TXN = of_clients("one-put txn", "fill --batch 1", 100, WRITTEN)
TEN_PUTS_TXN = Work("txn of 10 puts, 100 clients", "fill --batch 10", WRITTEN, 100, 10, operations_each=10)
CAS = of_clients("CAS txn", "txn-cas", 100, GUARDED)
SERIALIZABLE = of_clients("serializable get", "get --serializable", 100)
STM = of_clients("STM", "stm", 20, WRITTEN)
KEEP_ALIVE = of_clients("keep-alive", "keep-alive", 16, WRITTEN)
LEASE_LIFE = of_clients("lease cycle (grant, put, keep-alive, revoke)", "lease-life", 16, WRITTEN)
GRANT_REVOKE = of_clients("grant and revoke", "lease-cycle", 16, WRITTEN)
PAGE = Work("500-key page of 5,000 keys × 1 KiB", "page", OBJECTS, 4, 4)
OWN_STREAMS = events("event to 1,000 watchers, each a stream", 1000, "--streams 1000")
WATCHED_KEYS = Work("put and its event, 10,000 watched keys", "put-watched", WATCHED, 100, 10, watchers=10_000)

# Where it is hard to be ahead.
GOALS = [
    Row(1, put(1), 1 / 4, p50_goal=0.6), Row(1, put(100), 1 / 6), Row(1, put(1000), 1 / 6),
    Row(1, get(1), 1 / 8), Row(1, get(100), 1 / 8),
    Row(1, PAGE, 1 / 12),
    Row(1, Work("list of 5,000 in pages of 500 (a page)", "list", OBJECTS, 4, 4), 1 / 10),
    Row(1, OWN_STREAMS, 1 / 6), Row(1, WATCHED_KEYS, 1 / 4), Row(1, KEEP_ALIVE, 1 / 6),
    Row(1, mix(16), 1 / 5), Row(1, mix(128), 1 / 7),
    Row(3, put(1), 1 / 4, LEADER), Row(3, put(100), 1 / 6), Row(3, put(1000), 1 / 6), Row(3, ONE_PUT_TXN, 1 / 6),
    Row(3, get(100), 1 / 7), Row(3, STM, 1 / 5), Row(3, KEEP_ALIVE, 1 / 6), Row(3, LEASE_LIFE, 1 / 7),
    Row(3, mix(16), 1 / 5), Row(3, mix(128), 1 / 7),
    Row(3, events("event to 200 streams, 100 puts/s", 200, "--streams 200", rate=100), 1 / 5),
]

# The goals with few clients, where most of the time is the kernel's.
SHAPES = {(1, put(1)): Shape(1, disks=1), (3, put(1)): Shape(1, disks=2), (1, get(1)): Shape(1, 320),
          (1, PAGE): Shape(4, 500 * 1070), (1, KEEP_ALIVE): Shape(16)}
FLOORS = {row: SHAPES[row.members, row.work] for row in GOALS if (row.members, row.work) in SHAPES}

PLACES = [Row(3, work, where=where) for work in (put(1), put(100), get(1), get(100), KEEP_ALIVE, mix(16))
          for where in (LEADER, FOLLOWER, ALL) if work.clients > 1 or where != ALL]


def both(work: Work, one: float, three: float | None = None) -> list[Row]:
    return [Row(1, work, one), Row(3, work, three or one)]


# What was set out before the first line of kelson. The large sets come last: they change what etcd's collector costs.
FACTS = [
    Row(1, put(1), 1 / 4, p50_goal=0.7), Row(3, put(1), 1 / 4, LEADER, p50_goal=0.7),
    *(row for clients in (16, 100, 1000) for row in both(put(clients), 1 / 4, 1 / 6)),
    *both(CAS, 1 / 4, 1 / 6), *both(TEN_PUTS_TXN, 1 / 8), *both(SERIALIZABLE, 1 / 3), *both(get(100), 1 / 3.5, 1 / 7),
    *both(Work("500-key page of 10,000 keys", "page", SMALL, 4, 4), 1 / 6),
    Row(1, events("event of 1 KiB, 100 watchers a stream", 1000, "--streams 10", WATCHED_KIB), 1 / 8),
    Row(1, events("event of 1 KiB with prev_kv, 100 watchers a stream", 1000, "--streams 10 --prev-kv", WATCHED_KIB), 1 / 8),
    *both(OWN_STREAMS, 1 / 6), *both(events("event to 1,000 watchers of one prefix on 10 streams", 1000, "--streams 10"), 1 / 10),
    *both(WATCHED_KEYS, 1 / 8), *both(KEEP_ALIVE, 1 / 5), *both(GRANT_REVOKE, 1 / 5), *both(STM, 1 / 4),
    Row(1, Work("count of 400,000 keys", "count", MANY, 1, 1), 1 / 1000),
    Row(1, Work("full range of 400,000 keys × 300 B", "range-full", MANY, 1, 1), 1 / 8),
    Row(1, Work("count of 1,000,000 keys", "count", MILLION, 1, 1), 1 / 1000),
    *both(Work("500-key page of 1,000,000 keys", "page", MILLION, 4, 4), 1 / 300),
]

AT_FIXED_RATES = [put(100), get(100), mix(128)]


def among_keys(keys: int) -> list[Work]:
    data = Data("grown", keys, 100)
    return [Work("linearizable get", "get", data, 100, 10), Work("first page of 500", "page", data, 1, 1),
            Work("a later page of 500", "page-next", data, 1, 1), Work("count", "count", data, 1, 1), Work("put", "put", data, 100, 10)]


def among_watchers(watchers: int) -> list[Work]:
    return [Work("put and its event, a key for each watcher", "put-watched --streams 100", WATCHED, 100, 10, watchers=watchers),
            Work("put and its event, a prefix for each watcher", "watch-prefixes --streams 100", WATCHED, 100, 10, watchers=watchers),
            events("an event's delivery, all watch one prefix", watchers, "--streams 100")]
