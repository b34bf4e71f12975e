#!/usr/bin/env python3
"""Runs what the guides say, on data that an etcd has left, with stand-ins for systemd, the kubelet, etcd-manager and Talos.

usage: deploy/guides/test.py KELSON
environment: KELSON_PEERS, where etcd 3.7.5 and etcdctl are (default ~/.cache/kelson-peers)
Needs PyYAML and openssl. Patroni's guide needs Patroni and PostgreSQL, and is left out without them."""

import importlib.util
import os
import re
import shlex
import shutil
import signal
import socket
import subprocess
import sys
import tempfile
import time
from pathlib import Path

import yaml

GUIDES = (Path(__file__).parent / "README.md").read_text()
PEERS = Path(os.environ.get("KELSON_PEERS", Path.home() / ".cache/kelson-peers"))
# Addresses of this machine that nobody else uses, so that the ports may be those of the guides.
NODE, LOOPBACK = "127.17.0.1", "127.17.0.2"
PATIENCE = 60


def blocks(heading, language):
    section = GUIDES.split(f"\n## {heading}\n")[1].split("\n## ")[0]
    return re.findall(rf"```{language}\n(.*?)```", section, re.DOTALL)


class Machine:
    """A directory in place of /, and what runs on it."""

    def __init__(self, kelson):
        self.root = Path(tempfile.mkdtemp(prefix="guides-"))
        self.log = (self.root / "log").open("w")
        self.process = None
        programs = self.root / "bin"
        programs.mkdir()
        for name in ("kelson", "etcd"):
            shutil.copy(kelson, programs / name)
        (programs / "systemctl").write_text("#!/bin/sh\n")
        (programs / "systemctl").chmod(0o755)
        pki = self.root / "etc/kubernetes/pki/etcd"
        pki.mkdir(parents=True)
        subject = ["-subj", "/CN=node", "-addext", f"subjectAltName=IP:{NODE},IP:{LOOPBACK}"]
        key = ["-newkey", "ec", "-pkeyopt", "ec_paramgen_curve:P-256", "-nodes", "-days", "2"]
        made = ["openssl", "req", "-x509", *key, *subject, "-keyout", pki / "ca.key", "-out", pki / "ca.crt"]
        subprocess.run(made, check=True, stderr=self.log)
        for side in ("server", "peer"):
            shutil.copy(pki / "ca.crt", pki / f"{side}.crt")
            shutil.copy(pki / "ca.key", pki / f"{side}.key")
        self.pki = pki

    def here(self, text):
        """As it must be on this machine."""
        text = text.replace("127.0.0.1", LOOPBACK).replace("10.0.0.1", NODE).replace("0.0.0.0", NODE)
        return re.sub(r"(?<![\w./-])/(etc|var|usr/local|root)/", rf"{self.root}/\1/", text)

    def shell(self, text):
        (self.root / "root").mkdir(exist_ok=True)
        environment = {**os.environ, "PATH": f"{self.root}/bin:{os.environ['PATH']}"}
        subprocess.run(["bash", "-euc", self.here(text)], check=True, cwd=self.root / "bin", env=environment)

    def start(self, command, environment):
        """Ends what runs, and starts this in its place."""
        self.stop()
        environment = {"PATH": os.environ["PATH"], **environment}
        self.process = subprocess.Popen(command, env=environment, stdout=self.log, stderr=self.log)

    def stop(self):
        if self.process:
            self.process.send_signal(signal.SIGTERM)
            self.process.wait(PATIENCE)
        self.process = None

    def etcdctl(self, *args, tls=True):
        how = ["--cacert", self.pki / "ca.crt", "--cert", self.pki / "server.crt", "--key", self.pki / "server.key"]
        endpoint = f"{'https' if tls else 'http'}://{NODE}:2379"
        deadline = time.monotonic() + PATIENCE
        while True:
            asked = [PEERS / "etcdctl", "--endpoints", endpoint, *(how if tls else []), *args]
            answer = subprocess.run(asked, capture_output=True, text=True)
            if answer.returncode == 0:
                return answer.stdout
            if time.monotonic() > deadline or self.process.poll() is not None:
                sys.exit(f"{answer.stderr}\n{(self.root / 'log').read_text()[-3000:]}")
            time.sleep(0.2)

    def moves(self, start_etcd, start_kelson, tls=True):
        """Whether what etcd had is there when kelson runs, of the same member."""
        start_etcd()
        self.etcdctl("put", "before", "the move", tls=tls)
        before = self.etcdctl("member", "list", tls=tls).split(",")[0], self.etcdctl("get", "before", "-w", "fields", tls=tls)
        start_kelson()
        after = self.etcdctl("member", "list", tls=tls).split(",")[0], self.etcdctl("get", "before", "-w", "fields", tls=tls)
        without_term = [re.sub('"RaftTerm".*', "", seen[1]) for seen in (before, after)]
        assert before[0] == after[0] and without_term[0] == without_term[1], (before, after)
        version = os.readlink(f"/proc/{self.process.pid}/exe")
        assert not version.startswith(str(PEERS)), version


def systemd(machine):
    units = machine.root / "etc/systemd/system"
    units.mkdir(parents=True)
    (machine.root / "etc/default").mkdir()
    flags = f"--listen-client-urls http://{NODE}:2379 --advertise-client-urls http://{NODE}:2379"
    (machine.root / "etc/default/etcd").write_text(f'DAEMON_ARGS="{flags}"\n')
    (units / "etcd.service").write_text(
        f"[Service]\nType=notify\nEnvironment=ETCD_DATA_DIR={machine.root}/var/lib/etcd/default\n"
        f"EnvironmentFile=-{machine.root}/etc/default/etcd\nExecStart={PEERS}/etcd $DAEMON_ARGS\n"
    )

    def restart():
        environment, command = {}, []
        for file in [units / "etcd.service", *sorted(units.glob("etcd.service.d/*.conf"))]:
            for name, _, value in (line.partition("=") for line in file.read_text().splitlines()):
                if name == "Environment":
                    environment.update([value.split("=", 1)])
                elif name == "EnvironmentFile":
                    lines = Path(value.removeprefix("-")).read_text().splitlines()
                    environment.update(shlex.split(line)[0].split("=", 1) for line in lines)
                elif name == "ExecStart":
                    command = value.split()
        arguments = environment.pop("DAEMON_ARGS").split()
        with socket.socket(socket.AF_UNIX, socket.SOCK_DGRAM) as ready:
            path = machine.root / f"notify-{time.monotonic_ns()}"
            ready.bind(str(path))
            ready.settimeout(PATIENCE)
            machine.start([command[0], *arguments], {**environment, "NOTIFY_SOCKET": str(path)})
            while b"READY=1" not in ready.recv(4096):
                pass

    def follow_the_guide():
        machine.shell(*blocks("systemd", "sh"))
        restart()

    machine.moves(restart, follow_the_guide, tls=False)


# As kubeadm 1.37 writes it, without the probes.
MANIFEST = """apiVersion: v1
kind: Pod
metadata:
  name: etcd
  namespace: kube-system
spec:
  containers:
  - command:
    - etcd
    - --advertise-client-urls=https://10.0.0.1:2379
    - --cert-file=/etc/kubernetes/pki/etcd/server.crt
    - --client-cert-auth=true
    - --data-dir=/var/lib/etcd
    - --feature-gates=InitialCorruptCheck=true
    - --initial-advertise-peer-urls=https://10.0.0.1:2380
    - --initial-cluster=node=https://10.0.0.1:2380
    - --key-file=/etc/kubernetes/pki/etcd/server.key
    - --listen-client-urls=https://127.0.0.1:2379,https://10.0.0.1:2379
    - --listen-metrics-urls=http://127.0.0.1:2381
    - --listen-peer-urls=https://10.0.0.1:2380
    - --name=node
    - --peer-cert-file=/etc/kubernetes/pki/etcd/peer.crt
    - --peer-client-cert-auth=true
    - --peer-key-file=/etc/kubernetes/pki/etcd/peer.key
    - --peer-trusted-ca-file=/etc/kubernetes/pki/etcd/ca.crt
    - --snapshot-count=10000
    - --trusted-ca-file=/etc/kubernetes/pki/etcd/ca.crt
    - --watch-progress-notify-interval=5s
    image: registry.k8s.io/etcd:3.7.0-0
    imagePullPolicy: IfNotPresent
    name: etcd
"""


def kubeadm(machine):
    file = machine.root / "etc/kubernetes/manifests/etcd.yaml"
    file.parent.mkdir()
    file.write_text(MANIFEST)

    def kubelet():
        container = yaml.safe_load(machine.here(file.read_text()))["spec"]["containers"][0]
        programs = machine.root / "bin" if "-kelson." in container["image"] else PEERS
        environment = {variable["name"]: variable["value"] for variable in container.get("env", [])}
        machine.start([programs / container["command"][0], *container["command"][1:]], environment)

    def follow_the_guide():
        machine.shell(*(block for block in blocks("kubeadm", "sh") if "manifests/etcd.yaml" in block))
        kubelet()

    machine.moves(kubelet, follow_the_guide)


def kops(machine):
    pki = machine.pki
    environment = {
        "ETCD_DATA_DIR": f"{machine.root}/var/lib/etcd",
        "ETCD_LISTEN_PEER_URLS": f"https://{NODE}:2380",
        "ETCD_LISTEN_CLIENT_URLS": f"https://{NODE}:2379",
        "ETCD_ADVERTISE_CLIENT_URLS": f"https://{NODE}:2379",
        "ETCD_INITIAL_ADVERTISE_PEER_URLS": f"https://{NODE}:2380",
        "ETCD_INITIAL_CLUSTER_STATE": "new",
        "ETCD_NAME": "etcd-a",
        "ETCD_INITIAL_CLUSTER_TOKEN": "token",
        "ETCD_INITIAL_CLUSTER": f"etcd-a=https://{NODE}:2380",
        "ETCD_PEER_CLIENT_CERT_AUTH": "true",
        "ETCD_PEER_TRUSTED_CA_FILE": f"{pki}/ca.crt",
        "ETCD_PEER_CERT_FILE": f"{pki}/peer.crt",
        "ETCD_PEER_KEY_FILE": f"{pki}/peer.key",
        "ETCD_CLIENT_CERT_AUTH": "true",
        "ETCD_TRUSTED_CA_FILE": f"{pki}/ca.crt",
        "ETCD_CERT_FILE": f"{pki}/server.crt",
        "ETCD_KEY_FILE": f"{pki}/server.key",
        # What it sets besides, for whatever version it starts, and what it passes on of its own.
        "ETCD_ENABLE_V2": "false",
        "ETCD_EXPERIMENTAL_INITIAL_CORRUPT_CHECK": "true",
        "ETCD_LOGGER": "zap",
        "ETCD_LOG_OUTPUTS": "stdout",
        "ETCD_MANAGER_DAILY_BACKUPS_RETENTION": "90d",
        "ETCD_STRICT_RECONFIG_CHECK": "true",
    }
    (spec,) = (yaml.safe_load(block)["spec"]["etcdClusters"][0] for block in blocks("kops", "yaml"))
    # etcd-manager passes on what begins so.
    more = {entry["name"]: entry["value"] for entry in spec["manager"]["env"] if entry["name"].startswith("ETCD_")}
    existing = {"ETCD_INITIAL_CLUSTER_STATE": "existing"}
    machine.moves(
        lambda: machine.start([PEERS / "etcd"], environment),
        lambda: machine.start([machine.root / "bin/etcd"], {**environment, **existing, **more}),
    )


def talos(machine):
    pki = machine.pki
    flags = {
        "name": "talos-a",
        "auto-tls": "false",
        "peer-auto-tls": "false",
        "data-dir": f"{machine.root}/var/lib/etcd",
        "listen-peer-urls": f"https://{NODE}:2380",
        "listen-client-urls": f"https://{NODE}:2379",
        "client-cert-auth": "true",
        "cert-file": pki / "server.crt",
        "key-file": pki / "server.key",
        "trusted-ca-file": pki / "ca.crt",
        "peer-client-cert-auth": "true",
        "peer-cert-file": pki / "peer.crt",
        "peer-key-file": pki / "peer.key",
        "peer-trusted-ca-file": pki / "ca.crt",
        "advertise-client-urls": f"https://{NODE}:2379",
        "initial-advertise-peer-urls": f"https://{NODE}:2380",
        "initial-cluster": f"talos-a=https://{NODE}:2380",
        "tls-min-version": "TLS1.3",
    }
    (etcd,) = (yaml.safe_load(block)["cluster"]["etcd"] for block in blocks("Talos", "yaml"))
    command = lambda program, flags: [program, *(f"--{name}={value}" for name, value in flags.items())]
    machine.moves(
        lambda: machine.start(command(PEERS / "etcd", flags), {}),
        lambda: machine.start(command(machine.root / "bin/etcd", {**flags, **etcd["extraArgs"]}), {}),
    )


def patroni(machine):
    """A PostgreSQL that Patroni starts becomes the primary, by the key that it has in kelson."""
    found = [path.parent for path in sorted(Path("/usr/lib/postgresql").glob("*/bin/initdb"))]
    if not found or not importlib.util.find_spec("patroni"):
        return "Patroni or PostgreSQL is not installed"
    machine.root.chmod(0o755)
    data = machine.root / "postgres"
    data.mkdir()
    who = []
    if os.getuid() == 0:
        shutil.chown(data, "postgres")
        who = ["setpriv", "--reuid", "postgres", "--regid", "postgres", "--clear-groups"]
    member = ["--data-dir", machine.root / "data", "--listen-client-urls", f"http://{NODE}:2379"]
    machine.start([machine.root / "bin/kelson", *member, "--advertise-client-urls", f"http://{NODE}:2379"], {})
    (store,) = blocks("Patroni", "yaml")
    users = {name: {"username": name, "password": "secret"} for name in ("superuser", "replication")}
    settings = {
        "scope": "demo",
        "name": "first",
        "restapi": {"listen": f"{NODE}:8008", "connect_address": f"{NODE}:8008"},
        "bootstrap": {"dcs": {"ttl": 20, "loop_wait": 1, "retry_timeout": 5}, "initdb": ["data-checksums"]},
        "postgresql": {
            "listen": f"{NODE}:5432",
            "connect_address": f"{NODE}:5432",
            "data_dir": f"{data}/data",
            "bin_dir": str(found[-1]),
            "pgpass": f"{data}/pgpass",
            "authentication": users,
            "parameters": {"unix_socket_directories": str(data)},
            "pg_hba": ["local all all trust", "host all all 127.0.0.0/8 trust"],
        },
    }
    file = data / "patroni.yaml"
    file.write_text(machine.here(store) + yaml.safe_dump(settings))
    run = subprocess.Popen([*who, sys.executable, "-m", "patroni", file], stdout=machine.log, stderr=machine.log)
    try:
        deadline = time.monotonic() + PATIENCE
        while machine.etcdctl("get", "/service/demo/leader", "--print-value-only", tls=False).strip() != "first":
            assert time.monotonic() < deadline and run.poll() is None, (machine.root / "log").read_text()[-3000:]
            time.sleep(0.2)
    finally:
        run.terminate()
        run.wait(PATIENCE)


def main():
    if not (PEERS / "etcd").exists():
        return print(f"left out: the guides, for there is no etcd in {PEERS}")
    for guide in (systemd, kubeadm, kops, talos, patroni):
        machine = Machine(Path(sys.argv[1]).resolve())
        try:
            left_out = guide(machine)
        finally:
            machine.stop()
            shutil.rmtree(machine.root)
        print(f"left out: the guide for {guide.__name__}, for {left_out}" if left_out else f"ok the guide for {guide.__name__}")


main()
