"""Follows "Back to etcd" of the manual under a Patroni that is never restarted."""

import json
import os
import shutil
import subprocess
import sys
import unittest
from pathlib import Path

from support import KELSON, TIMEOUT_SECONDS, Case, run, status

sys.path.append(str(Path(__file__).resolve().parents[2] / "tests/support"))
from launcher import Member

PEERS = Path(os.environ.get("KELSON_PEERS", Path.home() / ".cache/kelson-peers"))
INITDB = max(Path("/usr/lib/postgresql").glob("*/bin/initdb"), default=None)
LEADER_KEY = "/service/demo/leader"
# Debian's Patroni 3.0 ignores the term, and cannot log in to etcd 3.7.
PATRONI = "patroni[etcd3,psycopg2-binary]==4.1.6"
# The postgres user may be unable to read a Python in another home directory.
PYTHON = "/usr/bin/python3"


@unittest.skipUnless(INITDB and (PEERS / "etcd").exists(), "needs PostgreSQL and etcd")
class BackToEtcd(Case):
    def setUp(self) -> None:
        super().setUp()
        self.rest, self.postgres = (f"127.0.0.1:{self.port()}" for _ in range(2))
        self.member = Member(KELSON, self.root / "old", ["--log-level=error"], name="a", env={})
        self.addCleanup(self.member.kill)
        self.client = self.member.endpoint
        self.ctl = [PEERS / "etcdctl", f"--endpoints={self.client}", "--dial-timeout=1m", "--command-timeout=1m"]

    def serve(self) -> None:
        self.member.launch()
        self.member.wait(lambda: self.member.get("/readyz"))

    def stop(self, process: subprocess.Popen[bytes]) -> None:
        process.terminate()
        process.wait(TIMEOUT_SECONDS)

    def start_patroni(self, login: dict[str, str]) -> None:
        self.root.chmod(0o755)
        home = self.root / "postgres"
        home.mkdir()
        as_postgres = []
        if os.geteuid() == 0:
            shutil.chown(home, "postgres")
            as_postgres = ["setpriv", "--reuid=postgres", "--regid=postgres", "--clear-groups"]
        settings = {
            "scope": "demo",
            "name": "first",
            "etcd3": {"hosts": [self.client], **login},
            "restapi": {"listen": self.rest, "connect_address": self.rest},
            "watchdog": {"mode": "off"},
            "bootstrap": {"dcs": {"ttl": 20, "loop_wait": 1, "retry_timeout": 5}, "initdb": ["no-sync"]},
            "postgresql": {
                "listen": self.postgres,
                "data_dir": f"{home}/data",
                "bin_dir": str(INITDB.parent),
                "pgpass": f"{home}/pgpass",
                "authentication": {name: {"username": name, "password": "x"} for name in ("superuser", "replication")},
                "parameters": {"unix_socket_directories": str(home)},
                "pg_hba": ["local all all trust", "host all,replication all 127.0.0.0/8 trust"],
            },
        }
        (home / "patroni.yaml").write_text(json.dumps(settings))
        pip = [sys.executable, "-m", "pip", "--python", PYTHON, "--quiet", "--disable-pip-version-check"]
        self.output([*pip, "install", "--no-compile", f"--target={home}/python", PATRONI], dict(os.environ))
        command = [*as_postgres, PYTHON, "-m", "patroni", home / "patroni.yaml"]
        # PostgreSQL runs in its own session, so Patroni has to stop it.
        self.addCleanup(self.stop, self.start(command, {"PYTHONPATH": f"{home}/python"}))

    def is_primary(self) -> bool:
        if status(f"http://{self.rest}/primary") != 200:
            return False
        return run([*self.ctl, "get", LEADER_KEY, "--print-value-only"]).stdout.strip() == "first"

    def term(self) -> int:
        return json.loads(self.output([*self.ctl, "get", LEADER_KEY, "-w", "json"]))["header"]["raft_term"]

    def go_back(self, login: dict[str, str]) -> None:
        # Raise the term and the index above those that a new etcd reaches during the test.
        for _ in range(3):
            self.serve()
            self.member.stop()
        self.serve()
        for _ in range(1000):
            self.assertEqual(status(f"http://{self.client}/v3/kv/put", b'{"key":"YQ=="}'), 200)
        if login:
            user = f"{login['username']}:{login['password']}"
            self.output([*self.ctl, "user", "add", user])
            self.output([*self.ctl, "auth", "enable"])
            self.ctl.append(f"--user={user}")
        self.start_patroni(login)
        self.wait_until(self.is_primary)
        term = self.term()

        self.member.stop()
        self.member.binary = PEERS / "etcd"
        self.member.data = self.root / "new"
        self.output([KELSON, "export", "etcd-data-dir", self.root / "old", *self.member.identity_flags()])
        self.serve()
        # The export contains the key. Only a Patroni that works with etcd creates it again.
        self.output([*self.ctl, "del", LEADER_KEY])
        self.wait_until(self.is_primary)
        self.assertGreater(self.term(), term)

    def test_primary_returns_without_authentication(self) -> None:
        self.go_back({})

    def test_primary_returns_with_authentication(self) -> None:
        self.go_back({"username": "root", "password": "secret"})
