"""Wipes each of three `--self-heal` members under a control plane. Started by `run.sh heal`."""

import argparse
import contextlib
import http.client
import json
import shutil
import signal
import sys
import tempfile
import threading
import time
import uuid

from api import Refused
from plane import Plane
from scenario import equal, wait_for

CONFIGMAPS = "/api/v1/namespaces/default/configmaps"
WRITES_BETWEEN_WIPES = 30
WRITE_PAUSE_SECONDS = 0.02


def write(plane: Plane, acknowledged: dict[str, object], stop: threading.Event) -> None:
    while not stop.wait(WRITE_PAUSE_SECONDS):
        name = uuid.uuid4().hex
        with contextlib.suppress(Refused, OSError, http.client.HTTPException):
            created = plane.api.create(CONFIGMAPS, {"metadata": {"name": name}, "data": {"name": name}})
            acknowledged[name] = (created["metadata"]["resourceVersion"], created["data"])


def voters(plane: Plane, member: str) -> dict[str, str]:
    """Returns the IDs of the voters that `member` reaches, by name."""
    try:
        members = json.loads(plane.ask_store("/debug/autopilot", member))["members"]
    except OSError:
        return {}
    return {one["name"]: one["id"] for one in members if one["role"] == "voter" and one["reachable"]}


def wipe(plane: Plane, member: str) -> None:
    """Returns once every member sees three voters, including `member` under a new ID."""
    old_id = voters(plane, member)[member]
    plane.stop(member, signal.SIGKILL)
    shutil.rmtree(plane.path(f"data-{member}"))
    started = time.monotonic()
    plane.start_member(member)

    def is_repaired() -> bool:
        views = (voters(plane, name) for name in plane.members)
        return all(view.keys() == plane.members.keys() and view[member] != old_id for view in views)

    wait_for("three voters", is_repaired)
    print(f"ok three voters {time.monotonic() - started:.1f} s after wiping {member}")


def wait_for_writes(acknowledged: dict[str, object]) -> None:
    target = len(acknowledged) + WRITES_BETWEEN_WIPES
    wait_for("acknowledged writes", lambda: len(acknowledged) >= target)


def run(plane: Plane) -> None:
    plane.store_flags = {"self-heal": "true"}
    # Without the cache, the final list reads the store.
    plane.more_flags = {"watch-cache-sizes": "configmaps#0"}
    plane.start_store()
    plane.start_apiserver()
    plane.wait_ready()
    plane.start_controllers()
    acknowledged: dict[str, object] = {}
    stop = threading.Event()
    writer = threading.Thread(target=write, args=(plane, acknowledged, stop), daemon=True)
    writer.start()
    wait_for_writes(acknowledged)
    for member in plane.members:
        wipe(plane, member)
        wait_for_writes(acknowledged)
    stop.set()
    writer.join()
    items = plane.api.items(CONFIGMAPS)
    found = {one["metadata"]["name"]: (one["metadata"]["resourceVersion"], one.get("data")) for one in items}
    equal([name for name, value in acknowledged.items() if found.get(name) != value], [], "lost or changed objects:")
    equal(plane.ended(), {}, "processes that exited:")
    print(f"ok all {len(acknowledged)} acknowledged objects keep their revision and data")


def main() -> None:
    parser = argparse.ArgumentParser()
    parser.add_argument("--keep")
    options = parser.parse_args()
    signal.signal(signal.SIGTERM, lambda *_: sys.exit(1))  # runs the cleanup below
    with tempfile.TemporaryDirectory(prefix="kelson-kubernetes-") as scratch:
        plane = Plane("kelson", options.keep or scratch, members=3)
        try:
            run(plane)
        finally:
            plane.stop_all()


if __name__ == "__main__":
    main()
