#!/usr/bin/env python3
"""Upgrades a large encrypted cluster with continuous backups, and rolls it back, while clients write at every member.

    tests/upgrade/upgrade_large.py FORMER NEW [--megabytes N] [--encryption-compress]
    tests/upgrade/upgrade_large.py "$(tests/upgrade/build-release c7d26340)" target/release/kelson

FORMER and NEW are kelson binaries. The script follows docs/src/run/upgrades.md, one member at a time, and checks that:

- the other members acknowledge writes while a member is stopped, and all three do so after it has returned;
- every member has every acknowledged write, and the members' hashes are equal;
- a leader of either release takes over the backups from a leader of the other;
- NEW restores a base backup of FORMER with the writes that both releases have uploaded after it;
- FORMER restores the backups after the rollback;
- no data directory or backup holds a value in plaintext.

TMPDIR needs free space of about 15 times the data. After a failure, the data and the logs stay there.
"""

import argparse
import base64
import json
import os
import random
import re
import shutil
import signal
import subprocess
import sys
import tempfile
import threading
import time
import zlib
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path

sys.path.append(str(Path(__file__).resolve().parents[1] / "support"))
import upgrade
from launcher import REQUEST_ERRORS, ErrorResponse, WaitError, encode
from upgrade import Failure, Member

# Ends a wait that would never succeed. It is far above the duration of any step.
TIMEOUT_SECONDS = 900
MEGABYTE = 1_000_000
# Every value contains this, so a search for it finds plaintext.
MARKER = b"plaintext-marker-of-upgrade-large"
# A batch is one transaction, which must stay below the default --max-request-bytes.
BATCH_VALUES = 40
BATCH_BYTES = 640_000
WORKERS = 3
# The load waits for the backups after this many batches, or after a quarter of the batches so far if that is more.
ROUND_BATCHES_MIN = 40
CLIENT_VALUE_BYTES_MAX = 4000
CLIENT_PAUSE_SECONDS = 0.02
RANGE_KEYS = 256
SCAN_CHUNK_BYTES = 1 << 20
BASE_NAME = r"base-\S+?\.db"


def make_value(size):
    """Returns `size` bytes with the marker in the middle. Half of all values are incompressible."""
    if random.getrandbits(1):
        body = random.randbytes(size)
    else:
        line = b'{"uid": "%032x", "phase": "Running"}\n' % random.getrandbits(128)
        body = line * (size // len(line) + 1)
    middle = (size - len(MARKER)) // 2
    return body[:middle] + MARKER + body[middle : size - len(MARKER)]


def checksum(encoded_value):
    return zlib.crc32(encoded_value.encode())


def run(*command):
    """Runs a command and returns its output. A failure raises `ErrorResponse`, so that `Cluster.until` retries it."""
    result = subprocess.run(
        command, stdout=subprocess.PIPE, stderr=subprocess.STDOUT, text=True, timeout=TIMEOUT_SECONDS, check=False
    )
    if result.returncode != 0:
        words = " ".join(map(str, command))
        raise ErrorResponse(f"`{words}` exited with {result.returncode}: {result.stdout.strip()}")
    return result.stdout


def find_marker(path):
    """Returns whether the file contains the marker, and the number of bytes read."""
    tail = b""
    with path.open("rb") as file:
        while chunk := file.read(SCAN_CHUNK_BYTES):
            if MARKER in chunk or MARKER in tail + chunk[: len(MARKER)]:
                return True, file.tell()
            tail = chunk[-len(MARKER) :]
        return False, file.tell()


def written_bases(member, build):
    """Returns the names of the base backups that the member has logged while it ran `build`."""
    runs = re.split(r"^--- ", member.log.read_text(), flags=re.MULTILINE)
    log = "".join(text for text in runs if text.startswith(f"{build}\n"))
    return set(re.findall(f"backup written.*?({BASE_NAME})", log))


class Cluster(upgrade.Cluster):
    """Three members and their clients. `acknowledged` maps each key to the checksum of its value."""

    def __init__(self, root, programs, megabytes, compresses):
        self.root = root
        self.data_bytes = megabytes * MEGABYTE
        self.backups = root / "backups"
        key_file = root / "keys"
        key_file.touch(mode=0o600)
        key_file.write_bytes(base64.b64encode(os.urandom(32)) + b"\n")
        self.key_flag = f"--encryption-key-file={key_file}"
        self.storage_flags = [self.key_flag, f"--quota-backend-bytes={2 * self.data_bytes + (1 << 30)}"]
        if compresses:
            self.storage_flags.append("--encryption-compress")
        # The members keep the default snapshot settings.
        flags = [*self.storage_flags, f"--backup-dir={self.backups}", "--backup-log-interval=1s"]
        super().__init__(root, programs, flags)
        # The times at which each member has acknowledged its client's writes.
        self.write_times = {member: [] for member in self.members}
        self.pool = ThreadPoolExecutor(WORKERS)
        self.started_at = time.monotonic()

    def report(self, text):
        builds = " ".join(f"{member.build:6}" for member in self.members)
        print(f"{time.monotonic() - self.started_at:4.0f} s  {builds}  {text}", flush=True)

    def until(self, what, attempt):
        """Also ends the waits of worker threads once the run is over, so that the script can exit."""

        def attempt_unless_over():
            if self.is_over.is_set():
                raise Failure("the run is over")
            return attempt()

        return super().until(what, attempt_unless_over)

    def others(self, member):
        return [other for other in self.members if other is not member]

    def etcdctl(self, members, *arguments):
        endpoints = ",".join(member.client_url for member in members)
        return run(self.programs["new"], "ctl", f"--endpoints={endpoints}", *arguments)

    def wait_until_healthy(self, *members):
        self.until("a passing health check", lambda: self.etcdctl(members, "endpoint", "health"))

    def revision(self):
        """Returns a revision that includes every write acknowledged so far."""
        response = self.until("a read", lambda: self.members[0].call("kv/range", key="AA=="))
        return int(response["header"]["revision"])

    def put(self, member, values):
        """Writes the values in one transaction, and records them once it is acknowledged."""
        texts = {key: encode(value) for key, value in values.items()}
        puts = [{"request_put": {"key": encode(key), "value": text}} for key, text in texts.items()]
        member.call("kv/txn", success=puts)
        self.acknowledged.update({key: checksum(text) for key, text in texts.items()})
        return True

    def load_batch(self, number):
        mean = BATCH_BYTES // BATCH_VALUES
        # Sizes vary in pairs, so that every batch has the same total.
        offsets = [random.randrange(mean - 1000) for _ in range(BATCH_VALUES // 2)]
        sizes = [mean + sign * offset for offset in offsets for sign in (-1, 1)]
        values = {b"/bulk/%06d/%02d" % (number, index): make_value(size) for index, size in enumerate(sizes)}
        self.until("a write of the load", lambda: self.put(self.members[0], values))

    def load(self):
        """Writes the data in rounds. Unthrottled, it could outrun the backups, which would leave a gap in them."""
        total = -(-self.data_bytes // BATCH_BYTES)
        done = 0
        while done < total:
            end = min(total, done + max(ROUND_BATCHES_MIN, done // 4))
            list(self.pool.map(self.load_batch, range(done, end)))
            self.wait_for_backups()
            done = end
        stored_bytes = int(self.members[0].call("maintenance/status")["dbSizeInUse"])
        if stored_bytes < self.data_bytes:
            raise Failure(f"the store holds {stored_bytes} bytes, expected at least {self.data_bytes}")
        self.report(f"loaded {stored_bytes // MEGABYTE} MB in {len(self.acknowledged)} keys")

    def write(self, member):
        """Runs the client of one member. It uses each key once, because a failed write may still be applied."""
        number = 0
        while not self.is_over.wait(CLIENT_PAUSE_SECONDS):
            number += 1
            key = b"/client/%s/%08d" % (member.name.encode(), number)
            try:
                self.put(member, {key: make_value(random.randrange(len(MARKER), CLIENT_VALUE_BYTES_MAX))})
            except REQUEST_ERRORS:
                self.is_over.wait(0.1)
            else:
                self.write_times[member].append(time.monotonic())

    def wait_for_writes(self, members):
        """Waits until each of the members has acknowledged a write that was sent after this call."""
        # The first acknowledgement may belong to a write that is already in flight.
        targets = {member: len(self.write_times[member]) + 2 for member in members}
        self.until(
            f"acknowledged writes at {', '.join(member.name for member in members)}",
            lambda: all(len(self.write_times[member]) >= target for member, target in targets.items()),
        )

    def report_step(self, text, began_at):
        now = time.monotonic()
        times = sorted(at for each in self.write_times.values() for at in each.copy() if began_at <= at <= now)
        pause = max(later - earlier for earlier, later in zip([began_at, *times], [*times, now], strict=True))
        self.report(f"{text} in {now - began_at:.1f} s, with {len(times)} writes; the longest pause was {pause:.1f} s")

    def check_writes(self, member, expected):
        """Reads the expected keys from the member, a range at a time."""
        keys = sorted(expected)
        for start in range(0, len(keys), RANGE_KEYS):
            page = keys[start : start + RANGE_KEYS]
            request = {"key": encode(page[0]), "range_end": encode(page[-1] + b"\0")}
            response = self.until(f"a read at {member.name}", lambda body=request: member.call("kv/range", **body))
            found = {base64.b64decode(kv["key"]): checksum(kv.get("value", "")) for kv in response.get("kvs", [])}
            for key in page:
                if found.get(key) != expected[key]:
                    raise Failure(f"{member.name} ({member.build}) lacks the acknowledged write of {key.decode()}")

    def hash_at(self, member, revision):
        return self.until(f"a hash at {member.name}", lambda: member.call("maintenance/hashkv", revision=revision))

    def check_members(self, prefix):
        """Reads the acknowledged writes under `prefix` from every member, and compares the hashes of all keys."""
        expected = {key: value for key, value in self.acknowledged.copy().items() if key.startswith(prefix)}
        revision = self.revision()
        list(self.pool.map(lambda member: self.check_writes(member, expected), self.members))
        hashes = [self.hash_at(member, revision)["hash"] for member in self.members]
        if len(set(hashes)) != 1:
            raise Failure(f"the hashes at revision {revision} differ: {hashes}")
        self.report(f"every member has {len(expected)} acknowledged writes under {prefix.decode()}, hash {hashes[0]}")

    def check_encryption(self, *directories):
        total_bytes = 0
        for directory in directories:
            read_bytes = 0
            for path in (Path(parent, name) for parent, _, names in os.walk(directory) for name in names):
                try:
                    has_marker, size = find_marker(path)
                except FileNotFoundError:
                    # A running member deletes and renames files.
                    continue
                if has_marker:
                    raise Failure(f"{path} holds a value in plaintext")
                read_bytes += size
            # About half of the data is incompressible.
            if read_bytes < self.data_bytes // 3:
                raise Failure(f"{directory} holds only {read_bytes} bytes, so the search has missed the data")
            total_bytes += read_bytes
        names = ", ".join(directory.name for directory in directories)
        self.report(f"no plaintext in the {total_bytes // MEGABYTE} MB of {names}")

    def wait_for_backups(self):
        """Waits until the leader reports that every write acknowledged so far can be restored."""
        revision = self.revision()

        def is_backed_up():
            for member in self.members:
                if member.is_leader():
                    member.get("/readyz/backup")
                    return member.metric("kelson_backup_kept_revision") >= revision
            return False

        self.until(f"a backup of revision {revision}", is_backed_up)

    def hand_over_backups(self, member):
        """Makes the member the leader, and waits until it has uploaded new writes."""
        self.let_lead(member)
        self.wait_for_writes(self.members)
        self.wait_for_backups()
        self.report(f"{member.name} ({member.build}) leads, and the backups are current")

    def bases(self):
        return set(self.backups.glob("*/base-*.db"))

    def write_base(self, member):
        """Has the member write a base backup of all data, as it would after six hours."""
        before = written_bases(member, member.build)
        age_seconds = time.time() - max(base.stat().st_mtime for base in self.bases())
        member.stop(signal.SIGTERM)
        self.start(member, member.build, f"--backup-interval={max(int(age_seconds), 5)}s")
        self.wait_until_healthy(member)
        self.let_lead(member)
        self.until("a new base backup", lambda: written_bases(member, member.build) - before)
        self.report(f"{member.name} ({member.build}) wrote a base backup")
        # With its short interval, this member would keep writing base backups.
        self.hand_over_backups(self.others(member)[0])

    def check_restore(self, build):
        """Restores the newest state with `build`, and compares it. Returns the name of the base backup."""
        expected = self.acknowledged.copy()
        revision = self.revision()
        self.wait_for_backups()
        source = [f"--from={self.backups}", self.key_flag]
        self.report(run(self.programs["new"], "backup", "verify", *source).strip())
        # The restored member gets no backup location, because it would start a timeline there.
        member = Member(self.root, f"restored-{build}", self.storage_flags)
        output = run(self.programs[build], "restore", "--bump-revision=0", *source, *member.identity_flags())
        base = re.search(BASE_NAME, output)[0]
        self.start(member, build)
        try:
            self.check_writes(member, expected)
            restored_hash = self.hash_at(member, revision)["hash"]
        finally:
            member.stop(signal.SIGKILL)
        if restored_hash != self.hash_at(self.members[0], revision)["hash"]:
            raise Failure(f"the hash of {member.name} at revision {revision} differs from the cluster's")
        self.report(f"the {build} build restored {len(expected)} acknowledged writes from {base}")
        self.check_encryption(member.data)
        shutil.rmtree(member.data)
        return base

    def prepare(self):
        """Follows "Before you upgrade" in the manual."""
        for member in self.members:
            run(self.programs["new"], "check-config", *member.arguments())
        self.etcdctl(self.members[:1], "endpoint", "health", "--cluster")
        self.wait_for_backups()
        snapshot = self.root / "before-upgrade.db"
        self.etcdctl(self.members[:1], "snapshot", "save", snapshot, "--in-clear")
        output = run(self.programs["former"], "snapshot", "status", snapshot, "--write-out=json")
        # With a large file, the output also has progress lines.
        status = json.loads(output[output.index("{") : output.rindex("}") + 1])
        if status["totalSize"] < self.data_bytes:
            raise Failure(f"{snapshot} is too small: {status}")
        # This file is not encrypted, so it shows that the search for plaintext works.
        has_marker, _ = find_marker(snapshot)
        if not has_marker:
            raise Failure(f"the search for plaintext finds nothing in {snapshot}")
        snapshot.unlink()
        self.report(f"the settings are valid, and a snapshot has {status['totalKey']} keys")

    def replace_binary(self, member, build):
        """Follows "Upgrade a cluster" in the manual, which is also the way back."""
        run(self.programs[build], "check-config", *member.arguments())
        began_at = time.monotonic()
        member.stop(signal.SIGTERM)
        self.wait_for_writes(self.others(member))
        self.start(member, build)
        self.wait_until_healthy(member)
        self.wait_for_writes(self.members)
        self.report_step(f"{'upgraded' if build == 'new' else 'rolled back'} {member.name}", began_at)
        self.wait_for_backups()


def upgrade_and_roll_back(cluster):
    """Returns the number of acknowledged writes that the last checks have covered."""
    a, b, c = cluster.members
    directories = [a.data, b.data, c.data, cluster.backups]
    for member in cluster.members:
        cluster.start(member, "former")
    cluster.wait_until_healthy(*cluster.members)
    cluster.let_lead(a)
    cluster.load()
    for member in cluster.members:
        threading.Thread(target=cluster.write, args=[member], daemon=True).start()
    cluster.write_base(a)
    cluster.prepare()
    former_bases = {base.name for base in cluster.bases()}

    # In each direction, the first member is a follower when it stops, and the other two are the leader.
    cluster.replace_binary(a, "new")
    cluster.hand_over_backups(a)
    cluster.hand_over_backups(b)
    cluster.check_members(b"/client/")
    cluster.replace_binary(b, "new")
    cluster.hand_over_backups(c)
    cluster.check_members(b"/client/")
    cluster.replace_binary(c, "new")
    cluster.check_members(b"/")
    former_bases.update(*(written_bases(member, "former") for member in cluster.members))
    if cluster.check_restore("new") not in former_bases:
        raise Failure("the restore did not start from a base backup of the former build")
    cluster.check_encryption(*directories)

    cluster.write_base(a)
    cluster.replace_binary(a, "former")
    cluster.hand_over_backups(a)
    cluster.hand_over_backups(b)
    cluster.check_members(b"/client/")
    cluster.replace_binary(b, "former")
    cluster.hand_over_backups(c)
    cluster.check_members(b"/client/")
    cluster.replace_binary(c, "former")
    write_count = len(cluster.acknowledged)
    cluster.check_members(b"/")
    cluster.check_restore("former")
    cluster.check_encryption(*directories)
    return write_count


def main():
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("former")
    parser.add_argument("new")
    parser.add_argument("--megabytes", type=int, default=2000, help="size of the data (default: %(default)s)")
    parser.add_argument("--encryption-compress", action="store_true", help="pass this flag to the members")
    args = parser.parse_args()
    if args.megabytes < 1:
        parser.error("--megabytes must be at least 1")
    # The inherited waits read this limit, whose default suits a small store.
    upgrade.PATIENCE_SECONDS = TIMEOUT_SECONDS
    signal.signal(signal.SIGTERM, lambda *_: sys.exit("stopped"))
    root = Path(tempfile.mkdtemp(prefix="kelson-upgrade-large-"))
    cluster = Cluster(root, {"former": args.former, "new": args.new}, args.megabytes, args.encryption_compress)
    try:
        write_count = upgrade_and_roll_back(cluster)
    except (Failure, WaitError, *REQUEST_ERRORS, subprocess.SubprocessError) as failure:
        sys.exit(f"FAIL: {failure}\nThe data and the logs are in {root}")
    finally:
        cluster.is_over.set()
        for member in cluster.members:
            member.kill()
    shutil.rmtree(root)
    print(f"passed with {args.megabytes} MB and {write_count} acknowledged writes")


if __name__ == "__main__":
    main()
