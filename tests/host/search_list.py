#!/usr/bin/env python3
"""Checks that a binary resolves the host names that etcd's etcdctl resolves. Meant for the static build.

usage: tests/host/search_list.py KELSON ETCDCTL

Needs root. It runs in namespaces of its own, with a name server on the loopback interface.
"""

import os
import socket
import struct
import subprocess
import sys
import tempfile
import threading
from pathlib import Path

sys.path.append(str(Path(__file__).resolve().parents[1] / "support"))
from launcher import Member

KNOWN_NAME = b"\x05etcd1\x03dc1\x04corp\x04test"
# Every name in this domain exists, but has no address.
EMPTY_DOMAIN = b"\x05empty\x04test"
LOOPBACK_RECORD = struct.pack("!HHHIH4B", 0xC00C, 1, 1, 1, 4, 127, 0, 0, 1)
# The host, the lines of resolv.conf, and whether the host resolves.
CASES = (
    ("etcd1", "search dc1.corp.test", True),
    ("etcd1.dc1", "search other.test corp.test", True),
    ("etcd1.dc1", "domain corp.test", True),
    ("etcd1.dc1", "", True),
    ("etcd1", "search empty.test dc1.corp.test", True),
    ("etcd1.dc1.corp.test", "search empty.test\noptions ndots:5", True),
    ("etcd1.dc1.", "search corp.test", False),
    ("etcd1.dc1", "search other.test", False),
)


def serve_names(server: socket.socket) -> None:
    while True:
        query, client = server.recvfrom(4096)
        end = query.index(0, 12)
        name = query[12:end].lower()
        records = int(name == KNOWN_NAME and query[end + 2] == 1)
        flags = 0x8580 if name == KNOWN_NAME or name.endswith(EMPTY_DOMAIN) else 0x8583
        header = query[:2] + struct.pack("!5H", flags, 1, records, 0, 0)
        server.sendto(header + query[12 : end + 5] + records * LOOPBACK_RECORD, client)


def reaches(client: list[str], host: str) -> bool:
    command = [*client, f"--endpoints=http://{host}:2379", "get", "key"]
    return subprocess.run(command, env={"GODEBUG": "netdns=go"}, capture_output=True, check=False).returncode == 0


def check_cases(kelson: str, etcdctl: str, resolv_conf: Path) -> bool:
    results = []
    for host, lines, resolves in CASES:
        resolv_conf.write_text(f"nameserver 127.0.0.1\n{lines}\n")
        by_etcd = reaches([etcdctl], host)
        by_kelson = reaches([kelson, "ctl"], host)
        results.append(by_etcd == by_kelson == resolves)
        print("ok" if results[-1] else "FAIL", f"{host} with {lines!r}: etcd {by_etcd}, kelson {by_kelson}")
    return all(results)


def main(kelson: str, etcdctl: str) -> int:
    subprocess.run(["ip", "link", "set", "lo", "up"], check=True)
    socket.sethostname("client.corp.test")
    server = socket.socket(socket.AF_INET, socket.SOCK_DGRAM)
    server.bind(("127.0.0.1", 53))
    threading.Thread(target=serve_names, args=(server,), daemon=True).start()
    with tempfile.TemporaryDirectory() as directory:
        resolv_conf = Path(directory, "resolv.conf")
        resolv_conf.touch()
        subprocess.run(["mount", "--bind", resolv_conf, "/etc/resolv.conf"], check=True)
        member = Member(kelson, Path(directory, "data"), client_url="http://127.0.0.1:2379", env={})
        member.launch()
        try:
            member.ready()
            return 0 if check_cases(kelson, etcdctl, resolv_conf) else 1
        finally:
            member.kill()


if __name__ == "__main__":
    if len(sys.argv) != 3:
        sys.exit(__doc__)
    if "SEARCH_LIST_ISOLATED" not in os.environ:
        os.environ["SEARCH_LIST_ISOLATED"] = "1"
        os.execvp("unshare", ["unshare", "--net", "--mount", "--uts", sys.executable, *sys.argv])
    sys.exit(main(sys.argv[1], sys.argv[2]))
