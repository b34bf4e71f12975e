#!/usr/bin/env python3
"""Prints the licences and notices of all third-party code in the release binaries.

usage: packages/release/notices.py ZIG TARGET...      ZIG is the directory of the toolchain that links them
"""

import json
import re
import subprocess
import sys
from collections import defaultdict
from collections.abc import Iterator
from pathlib import Path

ROOT = Path(__file__).resolve().parents[2]
LICENSE_FILE = re.compile(r"licen[cs]e|copying|copyright|notice|unlicense", re.IGNORECASE)
TOOLCHAIN_FILES = {
    "musl (Linux)": "lib/libc/musl/COPYRIGHT",
    "LLVM libunwind (Linux)": "lib/libunwind/LICENSE.TXT",
    "Zig's runtime library": "LICENSE",
}
RULE = "=" * 80


def crates(targets: list[str], *workspace: str) -> Iterator[tuple[str, str]]:
    """Yields the name and a licence text of each crate, once per file, including those of vendored code."""
    shipped = set()
    for target in targets:
        sbom = json.loads(subprocess.check_output([ROOT / "packages/release/sbom.py", target, *workspace]))
        shipped |= {(crate["name"], crate["version"]) for crate in sbom["components"]}
    command = ["cargo", "metadata", "--locked", "--format-version=1", *(f"--filter-platform={t}" for t in targets)]
    for crate in json.loads(subprocess.check_output(command, cwd=ROOT.joinpath(*workspace)))["packages"]:
        # A crate without a source is part of this repository.
        if (crate["name"], crate["version"]) not in shipped or not crate["source"]:
            continue
        name = f"{crate['name']} {crate['version']} ({crate['license']})"
        directory = Path(crate["manifest_path"]).parent
        files = sorted(path for path in directory.rglob("*") if path.is_file() and LICENSE_FILE.match(path.name))
        for path in files:
            yield name, path.read_text(errors="replace")
        if not files:
            authors = ", ".join(crate["authors"])
            yield name, f"Copyright {authors}.\nThe crate has no licence file. Its licence's text is in other sections."


def main() -> None:
    if len(sys.argv) < 3 or sys.argv[1].startswith("-"):
        sys.exit(__doc__)
    texts = [
        *crates(sys.argv[2:]),
        *crates([target for target in sys.argv[2:] if "linux" in target], "jepsen"),
        *((name, (Path(sys.argv[1]) / path).read_text()) for name, path in TOOLCHAIN_FILES.items()),
        ("The Inter font", (ROOT / "src/server/api/http/ui/inter.txt").read_text()),
        ("The Kubernetes API schema", "Copyright The Kubernetes Authors. Used under Apache-2.0; see LICENSE."),
        ("The Rust standard library", "Copyright The Rust Project Contributors. Used under Apache-2.0; see LICENSE."),
    ]
    names: dict[str, set[str]] = defaultdict(set)
    for name, text in texts:
        names[text.strip()].add(name)
    print("kelson or jepsen includes the following software. Each section names components and their shared text.")
    for components, text in sorted((sorted(components), text) for text, components in names.items()):
        print("", RULE, *components, RULE, text, sep="\n")


if __name__ == "__main__":
    main()
