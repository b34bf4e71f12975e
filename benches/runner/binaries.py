"""Finds, builds and identifies the programs of a run."""

import hashlib
import json
import os
import re
import shutil
import subprocess
import sys
from pathlib import Path

REPOSITORY = Path(__file__).resolve().parents[2]
CARGO_ARGUMENTS = {
    "kelson": "build --release",
    "load": "bench --bench load --no-run",
    "embedded": "bench --bench embedded --no-run",
    "jepsen": "build --manifest-path jepsen/Cargo.toml",
}


def build(target: str) -> Path:
    command = ["cargo", *CARGO_ARGUMENTS[target].split(), "--message-format=json-render-diagnostics"]
    done = subprocess.run(command, cwd=REPOSITORY, stdout=subprocess.PIPE, text=True, check=False)
    for message in map(json.loads, done.stdout.splitlines()):
        if done.returncode == 0 and message.get("executable") and message["target"]["name"] == target:
            return Path(message["executable"])
    sys.exit(f"error: cargo did not build {target}")


def build_embedded_etcd() -> Path:
    path = REPOSITORY / "target/embedded-etcd"
    command = ["go", "-C", str(REPOSITORY / "benches/embedded/etcd"), "build", "-o", str(path)]
    if not shutil.which("go") or subprocess.run(command, check=False).returncode != 0:
        sys.exit("error: cannot build the embedded etcd; install Go, or pass --no-etcd")
    return path


def etcd(tool: str = "etcd") -> Path:
    directory = os.environ.get("KELSON_ETCD_DIR") or os.environ.get("KELSON_PEERS") or "~/.cache/kelson-peers"
    path = Path(directory).expanduser().absolute() / tool
    if not path.is_file():
        sys.exit(f"error: {path} is missing; set KELSON_ETCD_DIR to the directory of etcd's binaries")
    return path


def commit(kelson: Path) -> str | None:
    """Returns the commit that a kelson binary was built from, if it knows it."""
    version = subprocess.run([kelson, "--version"], capture_output=True, text=True, check=False).stdout
    found = re.search(r"Git SHA: kelson-\S+\+(\S+)", version)
    return found[1] if found else None


def fingerprint(binary: Path) -> str:
    return hashlib.sha256(binary.read_bytes()).hexdigest()
