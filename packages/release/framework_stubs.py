#!/usr/bin/env python3
"""Writes linker stubs for the macOS frameworks that the current crate's dependencies use.

usage: packages/release/framework_stubs.py DIRECTORY

Zig has a stub for libSystem but none for frameworks. A stub holds only the framework's path and its
symbol names. The names come from the Rust bindings, so the build needs no Apple SDK.
"""

import json
import re
import subprocess
import sys
from pathlib import Path

FRAMEWORKS = {
    "core-foundation-sys": "CoreFoundation",
    "security-framework-sys": "Security",
    "system-configuration-sys": "SystemConfiguration",
}
EXTERN_BLOCK = re.compile(r'^(?:unsafe )?extern "C" \{$.*?^\}', re.MULTILINE | re.DOTALL)
DECLARATION = re.compile(r"^\s*pub (?:fn|static mut|static) (\w+)", re.MULTILINE)


def declared_symbols(crate: Path) -> set[str]:
    """Returns the Mach-O names of the C functions and variables that a crate declares."""
    source = "\n".join(file.read_text(encoding="utf-8") for file in crate.glob("src/**/*.rs"))
    blocks = "\n".join(EXTERN_BLOCK.findall(source))
    return {f"_{name}" for name in DECLARATION.findall(blocks)}


def write_stub(directory: Path, name: str, symbols: set[str]) -> None:
    """Writes a text-based stub in TAPI's format 4."""
    stub = directory / f"{name}.framework" / f"{name}.tbd"
    stub.parent.mkdir(parents=True, exist_ok=True)
    stub.write_text(f"""--- !tapi-tbd
tbd-version: 4
targets: [ arm64-macos ]
install-name: '/System/Library/Frameworks/{name}.framework/Versions/A/{name}'
exports:
  - targets: [ arm64-macos ]
    symbols: [ {", ".join(sorted(symbols))} ]
...
""")


def main() -> None:
    """Writes one stub for each framework."""
    if len(sys.argv) != 2 or sys.argv[1].startswith("-"):
        sys.exit(__doc__)
    command = ["cargo", "metadata", "--locked", "--format-version=1", "--filter-platform=aarch64-apple-darwin"]
    metadata = json.loads(subprocess.run(command, check=True, stdout=subprocess.PIPE).stdout)
    symbols: dict[str, set[str]] = {}
    for crate in metadata["packages"]:
        if name := FRAMEWORKS.get(crate["name"]):
            symbols.setdefault(name, set()).update(declared_symbols(Path(crate["manifest_path"]).parent))
    for name, names in symbols.items():
        write_stub(Path(sys.argv[1]), name, names)


if __name__ == "__main__":
    main()
