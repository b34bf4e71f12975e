#!/usr/bin/env python3
"""A rolling upgrade of three members, the way back, and the upgrade again, while clients write at all of them.

    tests/upgrade/upgrade.py FORMER [NEW]
    tests/upgrade/upgrade.py "$(tests/upgrade/build-release c7d26340)"

FORMER and NEW are programs; NEW is target/debug/kelson unless it is given. After each member's change each of the three leads once, all
have every acknowledged write, and their hashes are equal. A snapshot goes from a former member to a new one, and one the other way. Data
directories are upgraded after a graceful stop, and after a kill. If NEW has raised the layout version, FORMER must refuse the directory
and change nothing; the way back is then to remove the member and add it again. FORMER must also restore a snapshot that NEW saved.

It ends with 0 when all of that held; else it says what did not, and leaves data and logs where they are.
"""

import argparse
import base64
import os
import random
import shutil
import signal
import subprocess
import sys
import tempfile
import threading
import time
import zlib
from pathlib import Path

sys.path.append(str(Path(__file__).resolve().parents[1] / "support"))
import launcher
from launcher import REQUEST_ERRORS, WaitError, encode

PATIENCE_SECONDS = 120
REQUEST_SECONDS = 30
# So much at the beginning that records lie in files, snapshots are compressed, and a member that stops leaves its state to the next.
LONG_VALUES, LONG_VALUE_BYTES = 192, 64 << 10
# A short log, so that whoever is away for a while needs a snapshot.
FLAGS = ["--snapshot-count=100", "--snapshot-catchup-entries=10", "--snapshot-log-bytes=262144"]
SNAPSHOT_ATTEMPTS = 5
# One more than the first format of entries has.
LEVELS = 51


class Failure(Exception):
    """Something did not hold."""


class Member(launcher.Member):
    def __init__(self, root, name, flags=FLAGS):
        super().__init__("", root / name, flags, timeout_seconds=PATIENCE_SECONDS)
        self.build = None

    def start(self, build, program, *flags):
        with self.log.open("a") as log:
            print(f"--- {build}", file=log)
        self.build, self.binary = build, program
        self.launch(*flags)

    def stop(self, how):
        code = super().stop(how)
        if how == signal.SIGTERM and code != 0:
            raise Failure(f"{self.name} ({self.build}) stopped with {code}")

    def send(self, method, path, body="", timeout=None):
        return super().send(method, path, body, timeout or REQUEST_SECONDS)

    def layout(self):
        """The version of the data directory. Early releases have no file for it here."""
        path = self.data / "member/version"
        return int(path.read_text()) if path.exists() else 1

    def checksums(self):
        return {path: zlib.crc32(path.read_bytes()) for path in self.data.rglob("*") if path.is_file()}


class Cluster:
    def __init__(self, root, programs, flags=FLAGS):
        self.members = [Member(root, name, flags) for name in "abc"]
        for member in self.members:
            member.initial_cluster = self.members
        self.programs = programs
        # Each key is written once.
        self.acknowledged = {}
        self.is_over = threading.Event()

    def start(self, member, build, *flags):
        member.start(build, self.programs[build], *flags)

    def until(self, what, attempt):
        """What `attempt` gives, as soon as that is true."""
        return launcher.until(what, attempt, self.members, PATIENCE_SECONDS, poll_seconds=0.1)

    def put(self, member, key, value):
        key, value = encode(key), encode(value)
        member.call("kv/put", key=key, value=value)
        self.acknowledged[key] = value
        return True

    def write(self, member):
        """A client of one member. What has no answer may be there or not."""
        number = 0
        while not self.is_over.wait(0.02):
            number += 1
            try:
                self.put(member, f"/short/{member.name}/{number:06}", os.urandom(random.randrange(1, 300)))
            except REQUEST_ERRORS:
                self.is_over.wait(0.1)

    def write_long(self, member, count):
        for _ in range(count):
            self.until("a long write", lambda: self.put(member, f"/long/{os.urandom(8).hex()}", os.urandom(LONG_VALUE_BYTES)))

    def let_lead(self, member):
        def leads():
            status = member.call("maintenance/status")
            own = status["header"]["member_id"]
            for other in self.members:
                if status.get("leader") != own and other.call("maintenance/status")["header"]["member_id"] == status.get("leader"):
                    other.call("maintenance/transfer-leadership", targetID=own)
            return status.get("leader") == own

        self.until(f"{member.name} leads", leads)

    def compare(self):
        """Each leads and takes writes of the others; then all have all of them, and the same past."""
        for leader in self.members:
            self.let_lead(leader)
            for member in self.members:
                self.until(f"a write at {member.name}", lambda: self.put(member, f"/led/{os.urandom(8).hex()}", b"v"))
        acknowledged, revisions = self.acknowledged.copy(), []
        for member in self.members:
            found, start, answer = {}, b"", {"more": True}
            # In pages, because the gateway limits the size of a response.
            while answer.get("more"):
                page = {"key": encode(start + b"\0"), "range_end": "AA==", "limit": 200}
                answer = self.until(f"a range at {member.name}", lambda: member.call("kv/range", **page))
                found |= {kv["key"]: kv["value"] for kv in answer["kvs"]}
                start = base64.b64decode(answer["kvs"][-1]["key"])
            if lost := [base64.b64decode(key) for key, value in acknowledged.items() if found.get(key) != value]:
                raise Failure(f"{member.name} ({member.build}) lacks {len(lost)} acknowledged writes, such as {lost[0]}")
            revisions.append(int(answer["header"]["revision"]))
        at = min(revisions)
        hashes = [self.until("a hash", lambda: member.call("maintenance/hashkv", revision=at))["hash"] for member in self.members]
        if len(set(hashes)) != 1:
            raise Failure(f"the hashes at revision {at} differ: {hashes}")
        builds = " ".join(f"{member.build:6}" for member in self.members)
        print(f"{builds}  {len(acknowledged)} acknowledged writes are on all, hash {hashes[0]} at revision {at}", flush=True)
        # So that the next member to change has a compaction in its data.
        self.call_once(self.members[0], "kv/compaction", "has been compacted", revision=at)

    def call_once(self, member, path, done, **body):
        """Retries a request until it succeeds, or fails with `done` because an earlier attempt did."""

        def attempt():
            try:
                return member.call(path, **body)
            except REQUEST_ERRORS as refusal:
                if done not in str(refusal):
                    raise
                return True

        self.until(path, attempt)

    def change(self, member, build, how):
        member.stop(how)
        self.start(member, build)
        self.compare()

    def roll_back(self, member, layout, how):
        """Returns a member to the former build, whose directories have version `layout`."""
        if member.layout() == layout:
            self.change(member, "former", how)
            return
        member_id = member.call("maintenance/status")["header"]["member_id"]
        member.stop(how)
        before = member.checksums()
        self.start(member, "former")
        code, member.process = member.process.wait(PATIENCE_SECONDS), None
        if code == 0 or member.checksums() != before:
            raise Failure(f"the former build did not refuse the directory of {member.name} unchanged")
        print(f"the former build refuses {member.name}: {member.log.read_text().splitlines()[-1]}", flush=True)
        other = next(other for other in self.members if other is not member)
        self.call_once(other, "cluster/member/remove", "member not found", ID=member_id)
        shutil.rmtree(member.data)
        self.call_once(other, "cluster/member/add", "already exist", peerURLs=[member.peer_url])
        self.start(member, "former", "--initial-cluster-state=existing")
        self.compare()

    def restore_with_former(self, source):
        """Restores a snapshot of `source` as a single former member, which must have the same history."""
        member = Member(source.data.parent, "restored")
        file = member.data.with_suffix(".db")
        self.until("a write", lambda: self.put(source, "/saved", b"v"))
        expected = source.call("maintenance/hashkv")
        flags = [*member.identity_flags(), "--bump-revision=0"]
        subprocess.run([self.programs["new"], "snapshot", "save", file, f"--endpoints={source.client_url}"], check=True)
        subprocess.run([self.programs["former"], "snapshot", "restore", file, *flags], check=True)
        member.start("former", self.programs["former"])
        try:
            found = self.until("a hash", lambda: member.call("maintenance/hashkv", revision=expected["hash_revision"]))
        finally:
            member.stop(signal.SIGKILL)
        if found["hash"] != expected["hash"]:
            raise Failure(f"the restored member has {found}, expected {expected}")

    def change_by_snapshot(self, member, build):
        """Keeps it away until the others, who are of the other build, have no log for it."""
        other = next(other for other in self.members if other is not member)
        for attempt in range(1, SNAPSHOT_ATTEMPTS + 1):
            member.stop(signal.SIGTERM)
            for _ in range(3 * attempt):
                self.write_long(other, 8)
                # Members look at their logs now and then.
                time.sleep(1)
            self.start(member, build)
            self.until(f"{member.name} has caught up", lambda: member.call("kv/range", key="AA=="))
            self.compare()
            if member.metric("etcd_network_snapshot_receive_success") > 0:
                print(f"a snapshot went from a {other.build} member to a {build} one", flush=True)
                return
        raise Failure(f"{member.name} was never sent a snapshot")

    def write_deeply(self, member):
        txn = {"success": [{"request_put": {"key": encode(b"/deep"), "value": encode(b"v")}}]}
        for _ in range(1, LEVELS):
            txn = {"success": [{"request_txn": txn}]}
        return member.call("kv/txn", **txn)


def roll(cluster):
    a, b, c = cluster.members
    for member in cluster.members:
        cluster.start(member, "former")
    cluster.write_long(a, LONG_VALUES)
    for member in cluster.members:
        threading.Thread(target=cluster.write, args=[member], daemon=True).start()
    cluster.compare()
    layout = a.layout()
    cluster.change_by_snapshot(c, "new")
    cluster.change(b, "new", signal.SIGKILL)
    cluster.change_by_snapshot(a, "former")
    cluster.change(a, "new", signal.SIGTERM)
    cluster.restore_with_former(a)
    for member, how in ((c, signal.SIGTERM), (b, signal.SIGKILL), (a, signal.SIGTERM)):
        cluster.roll_back(member, layout, how)
    for member in cluster.members:
        cluster.change(member, "new", signal.SIGTERM)
    cluster.until("a later entry format is accepted", lambda: cluster.write_deeply(a))
    print("a accepts a later entry format", flush=True)
    cluster.compare()


def main():
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("former")
    parser.add_argument("new", nargs="?", default=Path(__file__).resolve().parents[2] / "target/debug/kelson")
    args = parser.parse_args()
    signal.signal(signal.SIGTERM, lambda *_: sys.exit("stopped"))
    root = Path(tempfile.mkdtemp(prefix="kelson-upgrade-"))
    cluster = Cluster(root, {"former": args.former, "new": args.new})
    try:
        roll(cluster)
    except (Failure, WaitError, *REQUEST_ERRORS, subprocess.SubprocessError) as failure:
        sys.exit(f"{failure}\ndata and logs are in {root}")
    finally:
        cluster.is_over.set()
        for member in cluster.members:
            member.kill()
    for aside in sorted(root.glob("*/member/state/**/*.bad*")):
        print(f"a build could not use this, and made it anew: {aside.relative_to(root)}")
    shutil.rmtree(root)
    print("all held")


if __name__ == "__main__":
    main()
