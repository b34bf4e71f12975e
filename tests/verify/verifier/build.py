"""Identifies the binary under test, and compares its commit with the checkout."""

import hashlib
import re
import subprocess
from dataclasses import dataclass
from pathlib import Path

PRODUCT_SOURCES = ("src", "proto", "build.rs", "Cargo.toml", "Cargo.lock", "rust-toolchain.toml", ".cargo")
VERSION_TIMEOUT_SECONDS = 60


@dataclass(frozen=True)
class Build:
    sha256: str
    # For example 0.1.0+a1a0f98300. A build outside a checkout has no commit.
    version: str
    # A private copy, because Cargo may replace the original during the run.
    binary: Path

    @property
    def commit(self) -> str:
        return self.version.partition("+")[2]

    @property
    def directory(self) -> Path:
        return self.binary.parent


def store(original: Path, results: Path) -> Build:
    """Copies a binary into the directory of its hash. Raises ValueError if it is not kelson."""
    content = original.read_bytes()
    incoming = results / "incoming"
    try:
        incoming.write_bytes(content)
        incoming.chmod(0o755)
        version = read_version(incoming)
        if version is None:
            raise ValueError(f"{original} is not a kelson binary for this host; check its --version")
        sha256 = hashlib.sha256(content).hexdigest()
        (results / sha256).mkdir(exist_ok=True)
        return Build(sha256, version, incoming.replace(results / sha256 / "kelson"))
    finally:
        incoming.unlink(missing_ok=True)


def read_version(binary: Path) -> str | None:
    try:
        output = subprocess.check_output(
            [binary, "--version"], stdin=subprocess.DEVNULL, env={}, errors="replace", timeout=VERSION_TIMEOUT_SECONDS
        )
    except (OSError, subprocess.SubprocessError):
        return None
    match = re.search(r"^Git SHA: kelson-([\w.-]+(\+[0-9a-f]+)?)$", output, re.MULTILINE)
    return match[1] if match else None


def source_mismatch(build: Build, root: Path) -> str | None:
    """Returns the reason why code compiled in the checkout cannot stand for the binary, if any."""
    commit = build.commit
    if not commit:
        return "the binary reports no commit"
    for query in (["diff", "--name-only", f"{commit}^{{commit}}"], ["ls-files", "--others", "--exclude-standard"]):
        try:
            files = subprocess.check_output(["git", *query, "--", *PRODUCT_SOURCES], cwd=root)
        except (OSError, subprocess.CalledProcessError):
            return f"Git cannot find commit {commit} in the checkout"
        if files:
            return f"the checkout's product sources differ from commit {commit}"
    return None
