#!/usr/bin/env python3
"""Prints what is in the program as a CycloneDX 1.6 document: every crate with its version, license and checksum.

usage: packages/release/sbom.py TARGET [jepsen]      TARGET is such as x86_64-unknown-linux-musl; jepsen selects the harness
"""

import json
import subprocess
import sys
import tomllib
from pathlib import Path

ROOT = Path(__file__).resolve().parents[2]


def reached(resolve):
    """Ids of the crates that go into the program: no tests, and nothing that only builds."""
    nodes = {node["id"]: node["deps"] for node in resolve["nodes"]}
    found, ahead = set(), [resolve["root"]]
    while ahead:
        crate = ahead.pop()
        if crate not in found:
            found.add(crate)
            ahead += [dep["pkg"] for dep in nodes[crate] if any(kind["kind"] is None for kind in dep["dep_kinds"])]
    return found


def purl(crate):
    return f"pkg:cargo/{crate['name']}@{crate['version']}"


def component(crate, checksums):
    name, version = crate["name"], crate["version"]
    about = {"type": "library", "bom-ref": purl(crate), "name": name, "version": version, "purl": purl(crate)}
    if crate["license"]:
        about["licenses"] = [{"expression": crate["license"].replace("/", " OR ")}]
    if checksum := checksums.get((name, version)):
        about["hashes"] = [{"alg": "SHA-256", "content": checksum}]
    return about


def main():
    if len(sys.argv) < 2 or sys.argv[2:] not in ([], ["jepsen"]) or sys.argv[1].startswith("-"):
        sys.exit(__doc__)
    workspace = ROOT.joinpath(*sys.argv[2:])
    command = ["cargo", "metadata", "--locked", "--format-version=1", f"--filter-platform={sys.argv[1]}"]
    metadata = json.loads(subprocess.run(command, cwd=workspace, check=True, stdout=subprocess.PIPE).stdout)
    locked = tomllib.loads((workspace / "Cargo.lock").read_text())["package"]
    checksums = {(crate["name"], crate["version"]): crate.get("checksum") for crate in locked}
    inside = reached(metadata["resolve"])
    crates = sorted((crate for crate in metadata["packages"] if crate["id"] in inside), key=lambda crate: crate["id"])
    program = next(crate for crate in crates if crate["id"] == metadata["resolve"]["root"])
    names = {crate["id"]: purl(crate) for crate in crates}
    document = {
        "bomFormat": "CycloneDX",
        "specVersion": "1.6",
        "version": 1,
        "metadata": {"component": {**component(program, checksums), "type": "application"}},
        "components": [component(crate, checksums) for crate in crates if crate is not program],
        "dependencies": [
            {"ref": names[node["id"]], "dependsOn": sorted(names[dep["pkg"]] for dep in node["deps"] if dep["pkg"] in names)}
            for node in sorted(metadata["resolve"]["nodes"], key=lambda node: names.get(node["id"], ""))
            if node["id"] in names
        ],
    }
    json.dump(document, sys.stdout, indent=1)


if __name__ == "__main__":
    main()
