"""Runs the scripts of the -bitnami image as processes. 127.0.0.2 stands for a Pod's own address."""

import json
import os
import re
import shutil
from pathlib import Path

import yaml
from support import DEPLOY, KELSON, Case, Command, kill, run, status

PASSWORD = r"-n two words\t$HOME: ü "
PROTECTED = {"ETCD_ROOT_PASSWORD": PASSWORD}
OPEN = {"ALLOW_NONE_AUTHENTICATION": "yes"}
PUT = b'{"key":"YQ=="}'
# The image's shell is BusyBox.
SHELL = ["busybox", "sh"] if shutil.which("busybox") else ["sh"]


class Pod:
    def __init__(self, case: Case, name: str) -> None:
        self.case, self.name, self.root = case, name, case.root / name
        port = case.port()
        self.url, self.peer = f"http://127.0.0.2:{port}", f"http://127.0.0.1:{case.port()}"
        self.scripts, self.snapshots = self.root / "opt/bitnami/scripts/etcd", self.root / "my snapshots"
        for place in (self.scripts, self.snapshots, "opt/bitnami/etcd/conf", "bitnami/etcd", "bin"):
            (self.root / place).mkdir(parents=True)
        for script in (DEPLOY.parent / "packages/image/bitnami").iterdir():
            (self.scripts / script.name).write_text(
                re.sub("(/opt)?/bitnami/", rf"{self.root}\g<0>", script.read_text())
            )
        for tool in ("kelson", "etcd", "etcdctl"):
            (self.root / "bin" / tool).symlink_to(KELSON)
        self.variables = {
            "PATH": f"{self.root}/bin:{os.environ['PATH']}",
            "KELSON_SELF_HEAL": "true",
            "ETCD_NAME": name,
            "ETCD_SNAPSHOTS_DIR": str(self.snapshots),
            "ETCD_LISTEN_CLIENT_URLS": f"{self.url},http://127.0.0.1:{port}",
            "ETCD_ADVERTISE_CLIENT_URLS": self.url,
            "ETCD_LISTEN_PEER_URLS": self.peer,
            "ETCD_INITIAL_ADVERTISE_PEER_URLS": self.peer,
        }

    def script(self, name: str) -> Command:
        return [*SHELL, self.scripts / f"{name}.sh"]

    def succeeds(self, script: str, variables: dict[str, str]) -> bool:
        return run(self.script(script), self.variables | variables).returncode == 0

    def start(self, variables: dict[str, str]) -> None:
        self.process = self.case.start(self.script("run"), self.variables | variables)

    def is_ready(self) -> bool:
        self.case.assertIsNone(self.process.poll(), self.case.log.read_text()[-2000:])
        return status(f"{self.url}/readyz") == 200

    def ctl(self, *args: str) -> str:
        timeouts = ["--dial-timeout=1m", "--command-timeout=1m"]
        return self.case.output([KELSON, "ctl", f"--endpoints={self.url}", *timeouts, *args])


class Scripts(Case):
    def cluster(self, size: int, variables: dict[str, str]) -> list[Pod]:
        pods = [Pod(self, f"p{number}") for number in range(size)]
        for pod in pods:
            pod.variables["ETCD_INITIAL_CLUSTER"] = ",".join(f"{one.name}={one.peer}" for one in pods)
            pod.start(variables)
        self.wait_until(lambda: all(pod.is_ready() for pod in pods))
        return pods

    def assert_protected(self, pod: Pod, url: str | None = None) -> None:
        """Waits until root can log in. No anonymous write may succeed meanwhile."""
        url, login = url or pod.url, json.dumps({"name": "root", "password": PASSWORD}).encode()

        def logs_in() -> bool:
            self.assertIsNone(pod.process.poll(), self.log.read_text()[-2000:])
            self.assertNotEqual(status(f"{url}/v3/kv/put", PUT), 200)
            return status(f"{url}/v3/auth/authenticate", login) == 200

        self.wait_until(logs_in)
        self.assertNotIn("two words", self.log.read_text())

    def test_members_of_a_new_cluster_agree_on_the_password(self) -> None:
        for pod in self.cluster(3, PROTECTED):
            self.assert_protected(pod)

    def test_rollout_enables_the_password_from_the_last_pod(self) -> None:
        first, second, last = self.cluster(3, OPEN)
        kill(last.process)
        last.start(PROTECTED)
        self.assert_protected(last)
        self.wait_until(lambda: last.succeeds("healthcheck", PROTECTED) and first.succeeds("healthcheck", OPEN))
        kill(last.process)
        kill(second.process)
        self.wait_until(lambda: not first.succeeds("healthcheck", OPEN | {"ETCDCTL_COMMAND_TIMEOUT": "1s"}))

    def test_restore_setting_takes_precedence_and_sets_the_password_again(self) -> None:
        pods = self.cluster(3, OPEN)
        pods[0].ctl("put", "key", "value")
        snapshot = str(self.root / "open.db")
        pods[0].ctl("snapshot", "save", snapshot)
        for pod in pods:
            kill(pod.process)
            pod.start(PROTECTED)
        for pod in pods:
            self.assert_protected(pod)
        for pod in pods:
            kill(pod.process)
        shutil.rmtree(pods[2].root / "bitnami/etcd/data")
        # The script must not try this missing file on the empty volume.
        leftover = {"ETCD_START_FROM_SNAPSHOT": "yes", "ETCD_INIT_SNAPSHOT_FILENAME": "absent.db"}
        for pod in pods:
            pod.start(PROTECTED | leftover | {"KELSON_RESTORE_FROM": snapshot, "KELSON_RESTORE_AT": "2"})
        for pod in pods:
            self.assert_protected(pod)
        self.assertIn("value", pods[2].ctl(f"--user=root:{PASSWORD}", "get", "key"))

    def test_password_is_set_again_after_a_run_without_one(self) -> None:
        (pod,) = self.cluster(1, {"ETCD_ROOT_PASSWORD": "old"})
        pod.ctl("--user=root:old", "auth", "disable")
        for variables in (OPEN, PROTECTED):
            kill(pod.process)
            pod.start(variables)
            self.wait_until(pod.is_ready)
        self.assert_protected(pod)

    def test_configuration_file_admits_no_client_before_the_password(self) -> None:
        for style in ("yaml", "json", "windows"):
            pod, http = Pod(self, style), f"http://127.0.0.2:{self.port()}"
            settings = {
                "data-dir": f"{pod.root}/bitnami/etcd/data",
                "self-heal": True,
                "listen-peer-urls": pod.peer,
                "listen-client-urls": pod.variables["ETCD_LISTEN_CLIENT_URLS"],
                "listen-client-http-urls": http,
                "advertise-client-urls": pod.url,
            }
            text = json.dumps(settings, indent=1) if style == "json" else yaml.dump(settings, explicit_start=True)
            if style == "windows":
                (pod.root / "file").write_text(text, encoding="utf-8-sig", newline="\r\n")
                pod.variables["ETCD_CONFIG_FILE"] = str(pod.root / "file")
            else:
                (pod.root / "opt/bitnami/etcd/conf/etcd.yaml").write_text(text)
            pod.start(PROTECTED)
            self.assert_protected(pod, http)

    def test_http_port_admits_no_client_before_the_password(self) -> None:
        pod, http = Pod(self, "a"), f"http://127.0.0.2:{self.port()}"
        pod.start(PROTECTED | {"ETCD_LISTEN_CLIENT_HTTP_URLS": http, "ETCDCTL_ENDPOINTS": pod.url})
        self.assert_protected(pod, http)

    def password_file(self, text: str, encoding: str = "utf-8") -> dict[str, str]:
        file = self.root / f"password-{len(list(self.root.iterdir()))}"
        file.write_bytes(text.encode(encoding))
        return {"ETCD_ROOT_PASSWORD_FILE": str(file)}

    def test_password_file_may_come_from_windows(self) -> None:
        (pod,) = self.cluster(1, self.password_file(f"{PASSWORD}\r\n", "utf-8-sig"))
        self.assert_protected(pod)

    def test_unusable_settings_are_refused(self) -> None:
        pod = Pod(self, "a")
        for variables, message in [
            (self.password_file("\r\n"), "is empty"),
            (self.password_file("a\nb\n"), "more than one line"),
            (self.password_file("secret", "utf-16"), "UTF-8"),
            ({"ETCD_DISASTER_RECOVERY": "yes\r"}, "carriage return"),
            ({"ETCD_START_FROM_SNAPSHOT": '"yes"'}, "expected yes or no"),
            ({"ETCD_SNAPSHOT_HISTORY_LIMIT": "0"}, "expected a number from 1"),
        ]:
            with self.subTest(message):
                result = run(pod.script("snapshot"), pod.variables | variables)
                self.assertEqual(result.returncode, 1)
                self.assertIn(message, result.stdout)

    def test_encrypted_snapshot_is_restored_as_the_configuration_file_says(self) -> None:
        key = self.root / "key"
        key.write_text("A" * 43 + "=")
        (pod,) = self.cluster(1, OPEN)
        pod.ctl("put", "a", "sesame")
        self.wait_until(lambda: pod.succeeds("snapshot", {"KELSON_ENCRYPTION_KEY_FILE": str(key)}))
        (snapshot,) = pod.snapshots.iterdir()
        self.assertNotIn(b"sesame", snapshot.read_bytes())
        kill(pod.process)
        settings = {
            "name": pod.name,
            "self-heal": True,
            "data-dir": str(pod.root / "elsewhere"),
            "encryption-key-file": str(key),
            "listen-peer-urls": pod.peer,
            "initial-advertise-peer-urls": pod.peer,
            "listen-client-urls": pod.url,
            "advertise-client-urls": pod.url,
        }
        (pod.root / "opt/bitnami/etcd/conf/etcd.yaml").write_text(json.dumps(settings))
        pod.start(OPEN | {"ETCD_DISASTER_RECOVERY": "yes"})
        self.wait_until(pod.is_ready)
        self.assertIn("sesame", pod.ctl("get", "a"))

    def test_snapshot_needs_a_quorum_and_prunes_only_its_own(self) -> None:
        first, second, pod = self.cluster(3, OPEN)
        (pod.snapshots / "other").mkdir()
        for name in ("db-2001", "db-2002", "other/db-2000"):
            (pod.snapshots / name).touch()

        def files() -> list[Path]:
            return sorted(pod.snapshots.rglob("db-*"))

        kill(first.process)
        job = {"ETCDCTL_ENDPOINTS": first.url, "SNAPSHOT_FALLBACK_ENDPOINTS": f"{second.url},{pod.url}"}
        self.wait_until(lambda: pod.succeeds("snapshot", job | {"ETCD_SNAPSHOT_HISTORY_LIMIT": "2"}))
        kept, new, other = before = files()
        self.assertEqual((kept.name, other.name), ("db-2002", "db-2000"))
        self.output([KELSON, "utl", "snapshot", "status", new])
        kill(second.process)
        self.assertFalse(pod.succeeds("snapshot", {"ETCDCTL_COMMAND_TIMEOUT": "1s"}))
        self.assertEqual(files(), before)
