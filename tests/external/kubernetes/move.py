"""A running control plane moves from etcd to kelson, back, and to kelson again, while clients write and informers follow. Started by
`run.sh move`; what it calls is what docs/src/migrate.md says."""

import argparse
import itertools
import json
import os
import signal
import subprocess
import sys
import tempfile
import threading
import time
import typing
import urllib.error
import urllib.request

from api import Refused, Watch
from kubelet import Kubelet
from plane import CONTROLLERS, Plane, free_port
from scenario import NO_ANSWER, OUTAGE_SECONDS, PANICS, Scenario, config_map, equal, namespace_path, wait_for

WRITERS = 6
CONFIG_MAPS = "/api/v1/configmaps"
EVENTS = "/api/v1/events"  # the API server keeps no cache of these: each watch is one of the store's
INFORMED = (
    *[CONFIG_MAPS] * 3,
    EVENTS,
    *(f"/api/v1/{name}" for name in ("namespaces", "nodes", "pods", "secrets", "serviceaccounts", "services", "endpoints")),
    *(f"/apis/apps/v1/{name}" for name in ("deployments", "replicasets", "daemonsets")),
    *(f"/apis/rbac.authorization.k8s.io/v1/{name}" for name in ("clusterroles", "roles")),
    "/apis/coordination.k8s.io/v1/leases",
)
WRITES_BETWEEN = 300  # acknowledged between one disturbance and the next
ROOT = "root:the-password-of-the-test"
DEPLOYMENT = "/apis/apps/v1/namespaces/apps/deployments/web"
# Each list and each watch is a line in the API server's log of who asks for what.
AUDIT = """apiVersion: audit.k8s.io/v1
kind: Policy
omitStages: [ResponseStarted, ResponseComplete]
rules: [{level: Metadata, verbs: [list, watch]}, {level: None}]
"""


class Informer:
    """Follows a collection as client-go does: a list, then watches from the last revision it has heard of, and a new list only after a 410."""

    def __init__(self, api, path):
        self.api, self.path = api, path
        self.found, self.lists, self.wrong = {}, 0, []
        self.watch = Watch(api, path, self.list(), self.take, self.list)

    def list(self):
        page = self.api.get(self.path)
        found = {name_of(item): revision_of(item) for item in page["items"]}
        for name in found.keys() & self.found.keys():
            if found[name] < self.found[name]:
                self.wrong.append(f"{self.path}: {name} went back from {self.found[name]} to {found[name]}")
        if self.lists and revision_of(page) < int(self.watch.revision):
            self.wrong.append(f"{self.path}: a list at {revision_of(page)} after {self.watch.revision}")
        self.found = found
        self.lists += 1
        return page["metadata"]["resourceVersion"]

    def take(self, kind, item):
        if kind == "DELETED":
            self.found.pop(name_of(item), None)
        else:
            self.found[name_of(item)] = revision_of(item)

    def knows_all(self):
        return self.found == {name_of(item): revision_of(item) for item in self.api.get(self.path)["items"]}


def name_of(item):
    return f"{item['metadata'].get('namespace', '')}/{item['metadata']['name']}"


def revision_of(item):
    return int(item["metadata"]["resourceVersion"])


class Load:
    """Clients that create, change and delete ConfigMaps, each its own, and write Events. `wanted` says of each ConfigMap what may be there, with
    the revision if that was said, or None for nothing: what was acknowledged, and beside that what was not answered."""

    def __init__(self, api, wanted):
        self.api, self.wanted, self.ended, self.lock = api, wanted, threading.Event(), threading.Lock()
        self.events, self.newest, self.acknowledged, self.unanswered, self.wrong = set(), 0, [], 0, []
        self.threads = [threading.Thread(target=self.write, daemon=True) for _ in range(WRITERS)]
        self.threads.append(threading.Thread(target=self.tell, daemon=True))

    def __enter__(self):
        for thread in self.threads:
            thread.start()
        return self

    def __exit__(self, *_):
        self.ended.set()
        for thread in self.threads:
            thread.join()

    def ask(self, verb, path, body=None):
        """The revision of what was written (0 where the answer has none), or None when nobody knows whether it was."""
        newest = self.newest
        try:
            revision = int(self.api.call(verb, path, body)["metadata"].get("resourceVersion", 0))
        except (Refused, *NO_ANSWER):
            self.unanswered += 1
            self.ended.wait(0.05)
            return None
        with self.lock:
            if 0 < revision <= newest:
                self.wrong.append(f"{verb} {path} became {revision}, and {newest} was there before")
            self.newest = max(self.newest, revision)
            self.acknowledged.append(time.monotonic())
        return revision

    def write(self):
        collection = namespace_path("load", "configmaps")
        for number in itertools.count():
            name, revision = f"made-{threading.get_ident()}-{time.monotonic_ns()}", None
            for text in ("created", "changed", "changed again", None)[: 4 if number % 4 == 0 else 3]:
                if self.ended.is_set():
                    return
                before, body = self.wanted.get(name, {None}), config_map(name, text)
                if text is None:
                    revision = self.ask("DELETE", f"{collection}/{name}")
                elif revision is None:
                    revision = self.ask("POST", collection, body)
                else:
                    body["metadata"]["resourceVersion"] = str(revision)  # only if nobody else has changed it
                    revision = self.ask("PUT", f"{collection}/{name}", body)
                after = text and (revision, text)
                self.wanted[name] = before | {after} if revision is None else {after}
                if revision is None:
                    break

    def tell(self):
        collection, about = namespace_path("load", "events"), {"kind": "Namespace", "namespace": "load", "name": "load"}
        while not self.ended.wait(0.02):
            event = {"metadata": {"name": f"event-{time.monotonic_ns()}"}, "involvedObject": about, "reason": "Moving", "type": "Normal"}
            if self.ask("POST", collection, event):
                self.events.add(f"load/{event['metadata']['name']}")

    def go_on(self, count=WRITES_BETWEEN):
        wanted = len(self.acknowledged) + count
        wait_for("more writes", lambda: len(self.acknowledged) >= wanted)

    def longest_pause(self, since):
        """Seconds without an acknowledged write."""
        times = [since, *(at for at in self.acknowledged if at > since)]
        return round(max(later - earlier for earlier, later in itertools.pairwise(times)), 1)


class Store(typing.NamedTuple):
    """A store of one member."""

    program: str
    name: str
    client: int
    peer: int

    def client_url(self):
        return f"http://127.0.0.1:{self.client}"

    def flags(self, plane):
        """For those who make its directory."""
        return ["--data-dir", plane.path(f"data-{self.name}"), "--name", self.name, "--initial-advertise-peer-urls", f"http://127.0.0.1:{self.peer}"]


class Move(Scenario):
    def run(self):
        self.numbers, self.wanted, self.replicas = itertools.count(1), {}, self.options.pods
        self.plane.write("audit.yaml", AUDIT)
        self.plane.more_flags = {
            "audit-policy-file": self.plane.path("audit.yaml"),
            "audit-log-path": self.plane.path("audit.json"),
            "event-ttl": "1m",  # so that leases run out on the way
            "shutdown-watch-termination-grace-period": "5s",  # else it waits for a minute until clients end their watches
        }
        self.store = self.new_store("etcd")
        self.start_store(self.store)
        self.start_apiserver()
        self.plane.wait_ready()
        self.plane.start_controllers()
        with self.check("nodes become ready for Pods"):
            self.register_nodes()
        kubelet = Kubelet(self.api)
        with self.check("a Deployment's Pods are created, scheduled and run"):
            self.deployment()
        informers = [Informer(self.api, path) for path in INFORMED]
        try:
            for name, step, lists in (
                ("an API server that starts anew on etcd, for comparison", self.restart, 1),
                ("from etcd to kelson, at another address", self.move, 1),
                ("back to etcd, at another address", self.move_back, 1),
                ("to kelson at etcd's address, and the API server goes on", self.take_place, 0),
            ):
                with self.check(name):
                    self.under_load(name, step, informers, lists)
                if self.failed:
                    return
            with self.check("the API server finds its caches equal to the store"):
                self.consistency()
            with self.check("nobody panicked"):
                self.look_for_panics()
        finally:
            kubelet.stop()
            for informer in informers:
                informer.watch.stop()

    def under_load(self, name, step, informers, lists_max):
        """Does one step while clients write and informers follow, and looks at what has become of both."""
        before, before_theirs = [informer.lists for informer in informers], self.lists_of_controllers()
        with Load(self.api, self.wanted) as load:
            load.go_on()
            step(load)
            load.go_on()
        lists = [informer.lists - earlier for informer, earlier in zip(informers, before)]
        print(f"     {len(load.acknowledged)} writes acknowledged, {load.unanswered} not; new lists of the {len(lists)} informers: {lists}")
        self.figures[f"{name}: new lists of {len(lists)} informers"] = sum(lists)
        equal(load.wrong[:3], [], "revisions:")
        self.compare_objects()
        for informer in informers:
            wait_for(f"an informer of {informer.path}", informer.knows_all)
            equal(informer.watch.broken[:3] + informer.wrong[:3], [], informer.path)
            if informer.path == EVENTS:
                equal(load.events - informer.watch.added.keys(), set(), "events that a watch has missed:")
                equal(informer.lists, 1, "lists of Events:")
        equal(max(lists) <= lists_max, True, f"at most {lists_max} new lists each:")
        self.replicas += 5
        self.api.patch(DEPLOYMENT, {"spec": {"replicas": self.replicas}})
        wait_for("more Pods", self.has_replicas)
        self.figures[f"{name}: new lists of the controllers"] = self.lists_of_controllers() - before_theirs

    def has_replicas(self):
        self.plane.start_controllers()  # who could not renew his lease has ended
        return self.api.get(DEPLOYMENT)["status"].get("availableReplicas", 0) == self.replicas

    def lists_of_controllers(self):
        """How often the real informers have asked for everything, by a list or by a watch that begins with one."""
        count = 0
        with open(self.plane.path("audit.json")) as log:
            for line in log:
                if line.endswith("\n"):
                    asked = json.loads(line)
                    is_list = asked["verb"] == "list" or "sendInitialEvents=true" in asked["requestURI"]
                    count += is_list and asked.get("userAgent", "").startswith(CONTROLLERS)
        return count

    def compare_objects(self):
        """Everything that was ever acknowledged is there as it was acknowledged, and nothing else."""
        items = self.api.items(namespace_path("load", "configmaps"))
        found = {item["metadata"]["name"]: (revision_of(item), item["data"]["text"]) for item in items if "text" in item["data"]}
        for name, wanted in self.wanted.items():
            there = found.pop(name, None)
            if there not in wanted and (there is None or (None, there[1]) not in wanted):
                raise AssertionError(f"{name} is {there}, and {wanted} was acknowledged")
        equal(found, {}, "there, but nobody made it:")

    def new_store(self, program, client=None):
        return Store(program, f"{program}-{next(self.numbers)}", client or free_port(), free_port())

    def start_store(self, store):
        """Starts it; an API server that is started from now on has it as its store."""
        member = self.plane.new_member(store.name, client_url=store.client_url(), peer_url=f"http://127.0.0.1:{store.peer}")
        self.plane.store, self.plane.members = store.program, {store.name: member}
        self.plane.start_member(store.name)
        self.plane.wait_store(store.name)

    def restart(self, load):
        started = time.monotonic()
        self.plane.stop("kube-apiserver")
        self.start_again(load, started, "API server started anew on etcd")

    def start_again(self, load, since, what):
        self.start_apiserver()
        self.plane.wait_ready()
        load.go_on()
        self.figures[f"{what}: longest time without a write, s"] = load.longest_pause(since)
        self.plane.start_controllers()

    def move(self, load):
        old, new = self.store, self.new_store("kelson")
        migration = ["--from", old.client_url(), *new.flags(self.plane)]
        self.follow(load, migration, [old])
        started = time.monotonic()
        self.plane.stop("migrate")
        revision = self.finish(old, migration, is_killed=True)
        self.start_store(new)
        self.plane.stop("kube-apiserver")
        self.start_again(load, started, "etcd to kelson")
        there = [self.everything(store, revision, user) for store, user in ((old, ["--user", ROOT]), (new, []))]
        equal(there[0] == there[1], True, f"all {len(there[0])} keys are the same in both at revision {revision}:")
        self.plane.stop(old.name)
        self.store = new

    def move_back(self, load):
        old, new, backup = self.store, self.new_store("etcd"), self.plane.path("back.db")
        kelson("snapshot", "save", backup, "--endpoints", old.client_url())
        kelson("snapshot", "export", backup, "--bump-revision=0", *new.flags(self.plane))
        self.start_store(new)
        migration = ["--from", old.client_url(), "--to", new.client_url()]
        self.follow(load, migration, [old, new])
        started = time.monotonic()
        self.plane.stop("kube-apiserver")
        self.plane.stop("migrate")
        kelson("migrate", *migration, "--finish")
        self.start_again(load, started, "kelson to etcd")
        self.plane.stop(old.name)
        self.store = new

    def take_place(self, load):
        old, new = self.store, self.new_store("kelson", self.store.client)
        migration = ["--from", old.client_url(), *new.flags(self.plane)]
        self.follow(load, migration, [old])
        started, filled = time.monotonic(), self.caches_filled()
        self.plane.stop("migrate")
        self.finish(old, migration)
        self.plane.stop(old.name, signal.SIGKILL)  # in good order it takes seven seconds, and nobody can write there any more
        self.start_store(new)
        load.go_on()
        self.figures["kelson at etcd's address: longest time without a write, s"] = load.longest_pause(started)
        self.plane.start_controllers()
        equal(self.caches_filled(), filled, "lists with which the API server has filled its caches:")
        self.store = new

    def follow(self, load, migration, victims):
        """Follows under load, and goes on with it. First who follows is killed, at once and later, then each of those whom it talks to."""
        for is_following in (False, True):
            before = self.start_migration(migration)
            if is_following:
                self.wait_following(before)
                load.go_on()
            self.plane.stop("migrate", signal.SIGKILL)
            load.go_on(WRITES_BETWEEN // 10)  # on the way back it may not be away for longer than a lease lasts, of which the shortest has 15 s
        before = self.start_migration(migration)
        self.wait_following(before)
        for victim in victims:
            self.plane.stop(victim.name, signal.SIGKILL)
            time.sleep(OUTAGE_SECONDS)
            self.start_store(victim)
            load.go_on()
            self.wait_following(len(self.told()))

    def start_migration(self, migration):
        """Gives how much was told before."""
        before = len(self.told()) if os.path.exists(self.plane.path("migrate.log")) else 0
        self.plane.start("migrate", [os.environ["KELSON"], "migrate", *migration])
        return before

    def told(self):
        with open(self.plane.path("migrate.log")) as log:
            return log.readlines()

    def wait_following(self, before):
        """Until it has said again how far behind it is."""

        def has_said():
            equal(self.plane.running["migrate"].poll(), None, f"it has ended: {self.told()[-2:]}")
            return any(" behind " in line for line in self.told()[before:])

        wait_for("the migration", has_said)

    def finish(self, old, migration, is_killed=False):
        """Ends the migration while clients write, who are refused from then on; gives the revision up to which everything is there."""
        finish = ["migrate", *migration, "--finish", "--fence", "--user", ROOT]
        if is_killed:
            with subprocess.Popen([os.environ["KELSON"], *finish], stderr=subprocess.DEVNULL, stdout=subprocess.PIPE, text=True) as first:
                while first.poll() is None and not is_fenced(old):
                    pass
                first.kill()
                said = first.stdout.read()
            if said:
                print("     it had finished before it was killed")
                return int(said.split()[4])
        return int(kelson(*finish).split()[4])

    def everything(self, store, revision, user):
        said = kelson("ctl", "--endpoints", store.client_url(), *user, "get", "", "--prefix", f"--rev={revision}", "--write-out=json")
        return json.loads(said)["kvs"]

    def caches_filled(self):
        lines = self.api.raw("GET", "/metrics").decode().splitlines()
        return sum(float(line.split()[-1]) for line in lines if line.startswith("apiserver_watch_cache_initializations_total{"))

    def look_for_panics(self):
        for name in os.listdir(self.plane.folder):
            if name.endswith(".log"):
                with open(self.plane.path(name), errors="replace") as log:
                    equal([line for line in log if any(word in line for word in PANICS)][:1], [], f"{name}:")


def kelson(*arguments):
    """What the program prints, which must succeed."""
    done = subprocess.run([os.environ["KELSON"], *arguments], capture_output=True, text=True)
    equal(done.returncode, 0, f"kelson {' '.join(arguments[:2])}: {done.stderr[-1000:]}")
    return done.stdout


def is_fenced(store):
    """Whether somebody without a name is refused."""
    ask = urllib.request.Request(f"{store.client_url()}/v3/kv/range", data=b'{"key": "AA=="}')
    try:
        with urllib.request.urlopen(ask, timeout=5):
            return False
    except urllib.error.HTTPError:
        return True


def main():
    parser = argparse.ArgumentParser()
    parser.add_argument("--quick", action="store_true")
    parser.add_argument("--pods", type=int, default=50)
    parser.add_argument("--keep")
    options = parser.parse_args()
    signal.signal(signal.SIGTERM, lambda *_: sys.exit(1))  # so that what was started is stopped
    with tempfile.TemporaryDirectory(prefix="kelson-kubernetes-") as scratch:
        move = Move(Plane("move", os.path.join(options.keep or scratch, "move")), options)
        try:
            move.run()
        except RuntimeError as error:
            print(f"FAIL {error}")
            move.failed += 1
        finally:
            move.plane.stop_all()
    for figure, value in move.figures.items():
        print(f"{figure:90}{value:>10}")
    print(f"{move.passed} passed, {move.failed} failed")
    return 1 if move.failed else 0


if __name__ == "__main__":
    sys.exit(main())
