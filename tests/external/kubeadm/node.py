"""A control plane node for `run.py`: a directory in place of /, a network namespace, and the kubelet's part."""

import json
import shlex
import subprocess
import time
from collections.abc import Callable
from pathlib import Path
from typing import Any

import yaml

WAIT_SECONDS_MAX = 300
BRIDGE = "nodes"


def run(*command: str | Path, stdin: str = "") -> str:
    result = subprocess.run(command, input=stdin, capture_output=True, text=True, timeout=WAIT_SECONDS_MAX, check=False)
    if result.returncode:
        raise RuntimeError(f"{shlex.join(map(str, command))}: {result.stdout}{result.stderr}")
    return result.stdout


def until(step: Callable[[], object]) -> None:
    """Repeats a step until its commands succeed."""
    deadline = time.monotonic() + WAIT_SECONDS_MAX
    while True:
        try:
            step()
        except RuntimeError:
            if time.monotonic() > deadline:
                raise
            time.sleep(0.5)
        else:
            return


class Image:
    """One tag of an OCI layout, unpacked into `root`. `name` is its name in the registry."""

    def __init__(self, layout: Path, tag: str, name: str, root: Path) -> None:
        def blob(descriptor: dict[str, str]) -> Path:
            return layout / "blobs" / descriptor["digest"].replace(":", "/")

        index = json.loads((layout / "index.json").read_text())["manifests"]
        tags = {entry["annotations"]["org.opencontainers.image.ref.name"]: entry for entry in index}
        manifest = json.loads(blob(tags[tag]).read_text())
        root.mkdir()
        for layer in manifest["layers"]:
            run("tar", "--extract", "--numeric-owner", "--file", blob(layer), "--directory", root)
        self.config = json.loads(blob(manifest["config"]).read_text())["config"]
        self.name = name
        self.root = root


class Node:
    def __init__(self, scratch: Path, number: int, image: Image) -> None:
        self.name = f"node{number}"
        self.address = f"192.0.2.{number}"
        self.root = scratch / self.name
        self.data = self.root / "var/lib/etcd"
        self.kubernetes = self.root / "etc/kubernetes"
        self.image = image
        self.processes: dict[str, subprocess.Popen[bytes]] = {}
        (self.kubernetes / "pki/etcd").mkdir(parents=True)
        namespace = scratch / f"{self.name}.net"
        namespace.touch()
        run("unshare", f"--net={namespace}", "true")
        self.enter = ["nsenter", f"--net={namespace}"]
        # The test is process 1 of its PID namespace, and owns the bridge.
        run(*self.enter, "ip", "-batch", "-", stdin=f"""link add eth0 type veth peer name {self.name} netns 1
            address add {self.address}/24 dev eth0
            link set lo up
            link set eth0 up
            route add default via 192.0.2.254""")
        run("ip", "link", "set", self.name, "master", BRIDGE, "up")

    def kubeadm(self, words: str) -> str:
        return run(*self.enter, "kubeadm", "--rootfs", self.root, *words.split(), "--config=/kubeadm.yaml")

    def pod(self, name: str) -> Any:
        return yaml.safe_load((self.kubernetes / f"manifests/{name}.yaml").read_text())

    def in_container(self, *command: str) -> list[str]:
        """Wraps a command so that it has the image, user, variables and volumes of etcd's Pod."""
        spec = self.pod("etcd")["spec"]
        (container,) = spec["containers"]
        assert container["image"] == self.image.name, f"kubeadm pulls {container['image']}"
        assert spec["hostNetwork"]
        assert "runAsUser" not in json.dumps(spec), "the image must choose the user"
        root = self.image.root
        sources = {volume["name"]: volume["hostPath"]["path"] for volume in spec["volumes"]}
        mounts = {mount["mountPath"]: f"{self.root}{sources[mount['name']]}" for mount in container["volumeMounts"]}
        steps = [["mkdir", "-p", f"{root}/proc"], ["mount", "-t", "proc", "proc", f"{root}/proc"]]
        for target, source in {"/dev": "/dev", **mounts}.items():
            steps += [["mkdir", "-p", source, f"{root}{target}"], ["mount", "--bind", source, f"{root}{target}"]]
        config = self.image.config
        variables = config["Env"] + [f"{entry['name']}={entry['value']}" for entry in container.get("env", [])]
        enter = ["unshare", f"--root={root}", f"--wd={config['WorkingDir']}", f"--setuid={config['User']}"]
        steps.append(["exec", *enter, "/bin/env", "-i", *variables, *command])
        script = "\n".join(map(shlex.join, steps))
        return [*self.enter, "unshare", "--mount", "--pid", "--kill-child", "sh", "-ec", script]

    def etcdctl(self, words: str) -> str:
        pki = "/etc/kubernetes/pki/etcd"
        tls = [f"--cacert={pki}/ca.crt", f"--cert={pki}/server.crt", f"--key={pki}/server.key"]
        return run(*self.in_container("etcdctl", "--command-timeout=1m", *tls, *words.split()))

    def spawn(self, name: str, command: list[str]) -> None:
        with (self.root / f"{name}.log").open("a") as log:
            self.processes[name] = subprocess.Popen(command, stdout=log, stderr=log)

    def start_etcd(self, *flags: str) -> None:
        self.spawn("etcd", self.in_container(*self.pod("etcd")["spec"]["containers"][0]["command"], *flags))

    def stop_etcd(self, signal: str) -> None:
        """Signals the container's first process, as a runtime does."""
        wrapper = self.processes.pop("etcd")
        run("kill", "-s", signal, run("ps", "-o", "pid=", "--ppid", str(wrapper.pid)).strip())
        wrapper.wait(WAIT_SECONDS_MAX)

    def start_api_server(self) -> None:
        command = self.pod("kube-apiserver")["spec"]["containers"][0]["command"]
        self.spawn("kube-apiserver", [*self.enter, *(word.replace("=/", f"={self.root}/") for word in command)])
        until(lambda: self.kubectl("get --raw /readyz"))

    def stop_api_server(self) -> None:
        process = self.processes.pop("kube-apiserver")
        process.kill()
        process.wait()

    def kubectl(self, words: str, stdin: str = "") -> str:
        options = [f"--kubeconfig={self.kubernetes}/super-admin.conf", f"--cache-dir={self.root}/cache"]
        return run("kubectl", *options, *words.split(), stdin=stdin)

    def probe(self) -> None:
        """Runs the three probes of etcd's Pod once."""
        assert self.processes["etcd"].poll() is None, f"etcd's container on {self.name} exited"
        (container,) = self.pod("etcd")["spec"]["containers"]
        ports = {port["name"]: port["containerPort"] for port in container.get("ports", [])}
        for kind in ("startupProbe", "livenessProbe", "readinessProbe"):
            get = container[kind]["httpGet"]
            url = f"{get['scheme']}://{get['host']}:{ports.get(get['port'], get['port'])}{get['path']}"
            run(*self.enter, "curl", "-fsS", "--max-time", str(container[kind]["timeoutSeconds"]), url)
