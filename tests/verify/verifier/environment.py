"""The environment variables of suites and installers."""

import os
from pathlib import Path

from .build import Build

# These could reconfigure a member, select another binary, or point a test at a real service.
DROPPED_PREFIXES = (
    "KELSON", "ETCD", "JEPSEN_", "KUBE", "TEST_ASSET_", "USE_EXISTING_CLUSTER",
    "AWS_", "AZURE_", "GOOGLE_", "DOCKER_", "PATRONI", "CARGO_BUILD_TARGET",
)
# These only locate caches.
KEPT = ("KELSON_PEERS", "KELSON_RELEASES", "KELSON_STORES")


def variables(build: Build, root: Path) -> dict[str, str]:
    """Returns the variables of all commands. A suite also gets $OUT and its own $TMPDIR."""
    kept = {name: value for name, value in os.environ.items() if name in KEPT or not name.startswith(DROPPED_PREFIXES)}
    tools = Path.home() / ".cache/kelson-verify/tools"
    peers = Path(kept.get("KELSON_PEERS") or Path.home() / ".cache/kelson-peers").absolute()
    # Copies of jepsen and sim, so that a concurrent build cannot replace them.
    harness = build.directory.parent / "harness"
    return kept | {
        "KELSON": str(build.binary),
        "ETCD": str(peers / "etcd"),
        "ETCDCTL": str(peers / "etcdctl"),
        "KUBE_BIN": str(tools / "bin"),
        "PEERS": str(peers),
        "TOOLS": str(tools),
        "HARNESS": str(harness),
        "TARGET_DIR": str(root / (kept.get("CARGO_TARGET_DIR") or "target")),
        "PATH": f"{harness}:{tools}/bin:{kept.get('PATH', os.defpath)}:/usr/sbin:/sbin",
        # As in the suites' own build scripts, so that all share Go's build cache.
        "CGO_ENABLED": "0",
        "PYTHONUNBUFFERED": "1",
    }
