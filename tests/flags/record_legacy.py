#!/usr/bin/env python3
"""Records what etcd 3.4 to 3.6 accept, for the `legacy_*` tests in tests/server. Needs root.

usage: tests/flags/record_legacy.py ETCD_REPOSITORY BIN_DIRECTORY...

The names of the server's flags and file keys come from the source of every release tag. Each is tried with several
values, and is recorded with the first of the given binaries that becomes ready. Commands come from the tools' help.
The committed files are from 3.4.16, 3.5.21 and the server of 3.6.17.
"""

import json
import re
import select
import socket
import subprocess
import sys
import tempfile
import time
from concurrent.futures import ThreadPoolExecutor
from functools import cache
from pathlib import Path

HERE = Path(__file__).resolve().parent
SOURCES = [f"{parent}{package}/config.go" for parent in ("", "server/") for package in ("etcdmain", "embed")]
START_SECONDS_MAX = 30
PARALLEL_STARTS = 8
# Values by Go type: the flag's form and the file's form.
VALUES = {
    "bool": [("true", "true"), ("false", "false")],
    "int": [("0", "0"), ("20", "20"), ("-1", "-1")],
    "uint": [("0", "0"), ("20", "20")],
    "duration": [("0", "0"), ("7s", "7000000000")],
}
# Further values, by a pattern of the name. Every string is also tried empty.
SAMPLES = {
    "auto-compaction-mode": "periodic revision",
    "auto-compaction-retention": "1 5m",
    "cipher-suites": "TLS_ECDHE_RSA_WITH_CHACHA20_POLY1305",
    "cors|host-whitelist": "*",
    "discovery-fallback": "exit proxy",
    "discovery-proxy|listen-(metrics|peer)-urls|advertise-client-urls": "http://127.0.0.1:7",
    "election-timeout": "500",
    ".*freelist-type": "array map",
    ".*tracing-address": "127.0.0.1:7",
    ".*(v2v3|instance-id|service-name)|name|data-dir|wal-dir|initial-cluster-token": "a",
    "initial-cluster-state": "new",
    "log-level": "debug warn dpanic",
    "log-outputs?": "default stdout",
    "log-package-levels": "etcdmain=CRITICAL,etcdserver=DEBUG",
    "logger": "capnslog zap",
    "metrics": "extensive",
    "proxy": "off",
    "tls-m..-version": "TLS1.3",
    "v2-deprecation": "not-yet write-only write-only-drop-data gone",
}


@cache
def output(*command: str | Path) -> str:
    return subprocess.run(command, check=True, capture_output=True, text=True).stdout


def declarations(repository: str, tags: list[str]) -> tuple[dict[str, str], dict[str, str]]:
    """Returns the Go types of the flags and of the top-level file keys, by name."""
    flags = {}
    keys = {}
    for tag in tags:
        for blob in output("git", "-C", repository, "ls-tree", "--object-only", tag, *SOURCES).split():
            source = output("git", "-C", repository, "cat-file", "-p", blob)
            source = re.sub(r"type securityConfig struct \{.*?\n\}", "", source, flags=re.DOTALL)
            for kind, target, name in re.findall(r'fs\.(\w*)Var\(\s*(&?[\w.]+)(?:\(.*?\))?,\s*"([\w-]+)"', source):
                flags[name] = "uint" if "Uint" in target else kind.lower().removesuffix("64")
            for kind, name in re.findall(r'(\S+) +`json:"(\w[\w-]*)"', source):
                keys[name] = re.sub(r"time\.|\d", "", kind.lower())
    return flags, keys


def starts(etcd: Path, flag: str, file: str = "") -> bool:
    """Starts a member in a private network namespace, and returns true if it reports readiness."""
    with tempfile.TemporaryDirectory() as scratch, socket.socket(socket.AF_UNIX, socket.SOCK_DGRAM) as ready:
        ready.bind(f"{scratch}/ready")
        Path(scratch, "file").write_text(file)
        command = ["unshare", "--net", "sh", "-c", 'ip link set lo up && exec "$0" "$1" >log 2>&1', str(etcd), flag]
        environment = {"PATH": "/usr/sbin:/usr/bin:/sbin:/bin", "NOTIFY_SOCKET": f"{scratch}/ready"}
        deadline = time.monotonic() + START_SECONDS_MAX
        with subprocess.Popen(command, cwd=scratch, env=environment) as member:
            is_ready = False
            while not is_ready and member.poll() is None and time.monotonic() < deadline:
                is_ready = bool(select.select([ready], [], [], 0.1)[0])
            member.kill()
        return is_ready


def values(name: str, kind: str) -> list[tuple[str, str]]:
    samples = [value for pattern, words in SAMPLES.items() if re.fullmatch(pattern, name) for value in words.split()]
    if kind in VALUES:
        return VALUES[kind] + [(value, value) for value in samples]
    return [(value, json.dumps(value.split() if kind == "[]string" else value)) for value in ["", *samples]]


def record_settings(repository: str, directories: list[Path]) -> None:
    tags = re.findall(r"^v3\.[456]\.\d+$", output("git", "-C", repository, "tag"), re.MULTILINE)
    flags, keys = declarations(repository, tags)
    servers = {output(directory / "etcd", "--version").split()[2]: directory / "etcd" for directory in directories}
    # A release ignores the keys that it does not know, so its start would prove nothing.
    known_keys = {}
    for version in servers:
        series = [tag for tag in tags if tag.startswith(f"v{version[:4]}")]
        known_keys[version] = declarations(repository, [f"v{version}"] if f"v{version}" in tags else series)[1]

    def record(name: str) -> str:
        lines = ""
        for value, literal in values(name, keys.get(name) or flags[name]):
            case: dict[str, str] = {}
            file = f"{name}: {literal}"
            for version, etcd in servers.items():
                if "value" not in case and name in flags and starts(etcd, f"--{name}={value}"):
                    case |= {"value": value, "flag_release": version}
                if "file" not in case and name in known_keys[version] and starts(etcd, "--config-file=file", file):
                    case |= {"file": file, "file_release": version}
            if case:
                lines += json.dumps({"name": name, **case}) + "\n"
        if not lines:
            print(f"no release started with {name} alone")
        return lines

    with ThreadPoolExecutor(PARALLEL_STARTS) as pool:
        names = sorted({*flags, *keys} - {"version", "config-file"})
        (HERE / "legacy-settings.jsonl").write_text("".join(pool.map(record, names)))


def collect_commands(tool: Path, words: list[str], found: dict[str, set[str]]) -> None:
    """Adds the flags of every command below `words`. The value 0 is valid for every type."""
    text = output(tool, *words, "--help")
    listing = re.search(r"^(?:COMMANDS|Available Commands):\n(.*?)\n\n", text, re.MULTILINE | re.DOTALL)
    if listing:
        for child in {line.split()[0] for line in listing[1].splitlines()} - {"help"}:
            collect_commands(tool, [*words, child], found)
        return
    # One command is enough to show the global flags.
    if words != ["version"]:
        text = re.split("GLOBAL OPTIONS:|Global Flags:", text)[0]
    flags = found.setdefault(" ".join([tool.name, *words]), set())
    for short, long, value in re.findall(r"^\s+(?:(-\w), )?(--[\w-]+)(=| \w)?", text, re.MULTILINE):
        flags.update(name + (" 0" if value else "") for name in (short, long) if name and long != "--help")


def record_tools(directories: list[Path]) -> None:
    found: dict[str, set[str]] = {}
    for directory in directories:
        for tool, *words in (["etcdctl"], ["etcdutl"], ["etcd", "gateway"], ["etcd", "grpc-proxy"]):
            if (directory / tool).exists():
                collect_commands(directory / tool, words, found)
    lines = [" ".join([command, *sorted(flags)]) + "\n" for command, flags in sorted(found.items())]
    (HERE / "legacy-commands.txt").write_text("".join(lines))
    snapshot = HERE.parent / "fixtures/etcd-3.7.3.snapshot"
    forms = ("simple", "json", "fields")
    status = [output(directories[0] / "etcdctl", "snapshot", "status", snapshot, "-w", form) for form in forms]
    (HERE / "legacy-status.txt").write_text("".join(status))


def main() -> None:
    directories = [Path(argument).resolve() for argument in sys.argv[2:]]
    if not directories:
        sys.exit(__doc__)
    record_tools(directories)
    record_settings(sys.argv[1], directories)


if __name__ == "__main__":
    main()
