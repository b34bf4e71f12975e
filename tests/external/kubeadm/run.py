#!/usr/bin/env python3
"""Runs the image under the manifests that kubeadm writes, unedited, through init, join, restart, disk loss and restore.

usage: tests/external/kubeadm/run.py KELSON

The image's name and kubeadm's settings come from the platform guide. kubeadm and kube-apiserver are real, and
`node.py` stands in for the kubelet and the container runtime. All of it runs in private namespaces.
Needs root, PyYAML, curl, ps, kubeadm, kubectl and kube-apiserver.
"""

import json
import os
import re
import shutil
import subprocess
import sys
import tempfile
from concurrent.futures import ThreadPoolExecutor, wait
from pathlib import Path
from typing import Any

import yaml
from node import BRIDGE, WAIT_SECONDS_MAX, Image, Node, run, until

ROOT = Path(__file__).resolve().parents[3]
GUIDE = (ROOT / "deploy/guides/README.md").read_text().split("\n## kubeadm\n")[1].split("\n## ")[0]
API = {"apiVersion": "kubeadm.k8s.io/v1beta4"}


def from_guide(pattern: str) -> Any:
    (found,) = re.findall(pattern, GUIDE, re.DOTALL)
    return found


def configure(node: Node, settings: dict[str, Any], *others: dict[str, Any]) -> None:
    registration = {"nodeRegistration": {"name": node.name, "criSocket": "unix:///none"}}
    documents = [API | document for document in (settings | registration, *others)]
    (node.root / "kubeadm.yaml").write_text(yaml.safe_dump_all(documents))


def init(node: Node) -> None:
    cluster = yaml.safe_load(from_guide("```yaml\n(.*?)```")) | {
        "kubernetesVersion": run("kubeadm", "version", "-o", "short").strip(),
        "controlPlaneEndpoint": node.address,
    }
    configure(node, {"kind": "InitConfiguration", "localAPIEndpoint": {"advertiseAddress": node.address}}, cluster)
    for phase in ("certs all", "kubeconfig admin", "kubeconfig super-admin", "etcd local", "control-plane apiserver"):
        node.kubeadm(f"init phase {phase}")
    pod = node.pod("etcd")
    # For any other tag, kubeadm writes the flags of etcd 3.5.
    assert "--feature-gates=InitialCorruptCheck=true" in pod["spec"]["containers"][0]["command"]
    print("ok kubeadm reads the tag as etcd 3.6 or later")
    node.start_etcd()
    until(node.probe)
    node.start_api_server()
    node.kubeadm("init phase upload-config all")
    node.kubeadm("init phase bootstrap-token")
    # A joining node finds etcd through the kubelet's mirror Pod.
    pod["metadata"]["annotations"]["kubernetes.io/config.mirror"] = "etcd"
    pod["spec"]["nodeName"] = node.name
    node.kubectl("create --validate=false -f -", json.dumps(pod))
    node.kubectl("create configmap kept")
    print("ok init: the Pod passes its probes and serves the API server")


def join(node: Node, first: Node) -> None:
    for pattern in ("admin.conf", "pki/**/*ca.*", "pki/sa.*"):
        for file in first.kubernetes.glob(pattern):
            shutil.copy(file, node.root / file.relative_to(first.root))
    configure(node, {
        "kind": "JoinConfiguration",
        "controlPlane": {"localAPIEndpoint": {"advertiseAddress": node.address}},
        "discovery": {"file": {"kubeConfigPath": "/etc/kubernetes/admin.conf"}},
    })
    node.kubeadm("join phase control-plane-prepare certs")
    with ThreadPoolExecutor() as pool:
        # kubeadm adds a learner, writes the manifest, and then waits until it can promote the learner.
        joining = pool.submit(node.kubeadm, "join phase etcd-join")
        manifest = node.kubernetes / "manifests/etcd.yaml"
        while not wait([joining], timeout=0.2).done:
            if "etcd" not in node.processes and manifest.exists() and manifest.stat().st_size:
                node.start_etcd()
        joining.result()
    until(node.probe)


def check(nodes: list[Node], names: list[str]) -> None:
    """Checks that every node is a ready voter and holds exactly these ConfigMaps."""
    prefix = "/registry/configmaps/default/"
    for node in nodes:
        until(node.probe)
        keys = node.etcdctl(f"get --prefix --keys-only {prefix}").split()
        assert keys == [prefix + name for name in names], keys
    members = json.loads(nodes[0].etcdctl("member list -w json"))["members"]
    voters = sorted(member["name"] for member in members if not member.get("isLearner"))
    assert voters == [node.name for node in nodes], members


def restart(nodes: list[Node]) -> None:
    for node in nodes:
        node.stop_etcd("TERM")
        node.start_etcd()
        until(node.probe)
    check(nodes, ["kept"])
    print("ok restart: one member at a time")
    for node in nodes:
        node.stop_etcd("KILL")
    for node in nodes:
        node.start_etcd()
    check(nodes, ["kept"])
    print("ok restart: all members after a kill")


def lose_first_disk(nodes: list[Node]) -> None:
    """The first node's manifest describes a new cluster of one, and the kubelet restarts it after every exit."""
    first, second = nodes[:2]

    def assert_refused() -> None:
        log = first.root / "etcd.log"
        log.unlink()
        first.start_etcd()
        assert first.processes.pop("etcd").wait(WAIT_SECONDS_MAX) == 1
        assert "refusing to bootstrap an empty cluster" in log.read_text()

    members = json.loads(second.etcdctl("member list -w json"))["members"]
    (old_id,) = (member["ID"] for member in members if member["name"] == first.name)
    first.stop_etcd("KILL")
    shutil.rmtree(first.data)
    assert_refused()
    until(lambda: second.etcdctl(f"member remove {old_id:x}"))
    assert_refused()
    until(lambda: second.etcdctl(f"member add {first.name} --peer-urls https://{first.address}:2380"))
    cluster = ",".join(f"{node.name}=https://{node.address}:2380" for node in nodes)
    first.start_etcd(f"--initial-cluster={cluster}", "--initial-cluster-state=existing")
    check(nodes, ["kept"])
    print("ok lost disk: the first node does not start empty, and rejoins")


def restore(nodes: list[Node]) -> None:
    first = nodes[0]
    first.etcdctl("snapshot save /var/lib/etcd/saved.db")
    shutil.move(first.data / "saved.db", first.image.root / "tmp")
    first.etcdctl("del /registry/configmaps/default/kept")
    check(nodes, [])
    first.stop_api_server()
    cluster = ",".join(f"{node.name}=https://{node.address}:2380" for node in nodes)
    for node, tool in zip(nodes, ("etcdutl", "etcdctl", "etcdutl"), strict=True):
        node.stop_etcd("TERM")
        shutil.rmtree(node.data)
        command = f"""{tool} snapshot restore /tmp/saved.db --data-dir /var/lib/etcd --name {node.name}
            --initial-cluster {cluster} --initial-advertise-peer-urls https://{node.address}:2380
            --bump-revision 1000000000 --mark-compacted"""
        run(*node.in_container(*command.split()))
    for node in nodes:
        node.start_etcd()
    check(nodes, ["kept"])
    first.start_api_server()
    first.kubectl("get configmap kept")
    first.kubectl("create configmap later")
    check(nodes, ["kept", "later"])
    print("ok restore: three members serve the snapshot under their old manifests")


def recover_copy(nodes: list[Node]) -> None:
    """Follows the guide for the copy of a running member that `kubeadm upgrade` makes."""
    first = nodes[0]
    until(lambda: run("cp", "-r", first.data, first.image.root / "tmp"))
    first.stop_api_server()
    for node in nodes:
        node.stop_etcd("KILL")
        shutil.rmtree(node.data)
    command = from_guide("\n(kelson recover .*?)```").replace("10.0.0.1", first.address)
    run(*first.in_container("env", "COPY=/tmp/etcd", "sh", "-ec", command))
    first.start_etcd()
    check([first], ["kept", "later"])
    print("ok restore: one member serves a recovered copy of its directory")


def test(scratch: Path) -> None:
    run("ip", "-batch", "-", stdin=f"""link add {BRIDGE} type bridge
        address add 192.0.2.254/24 dev {BRIDGE}
        link set {BRIDGE} up""")
    layout, tag, name = from_guide(r"oci:(\S+):(\S+) docker://(\S+)")
    image = Image(ROOT / layout, tag, name, scratch / "image")
    nodes = [Node(scratch, number, image) for number in (1, 2, 3)]
    init(nodes[0])
    for node in nodes[1:]:
        join(node, nodes[0])
    check(nodes, ["kept"])
    print("ok join: kubeadm adds and promotes two learners")
    restart(nodes)
    lose_first_disk(nodes)
    restore(nodes)
    recover_copy(nodes)


def main() -> None:
    if os.getpid() == 1 and sys.argv[1:2] == ["--isolated"]:
        test(Path(sys.argv[2]))
        return
    if len(sys.argv[1:]) != 1:
        sys.exit(__doc__)
    run(ROOT / "packages/image/build.py", sys.argv[1])
    with tempfile.TemporaryDirectory() as scratch:
        # The kernel ends every process and mount of these namespaces when the test exits.
        isolate = ["unshare", "--net", "--pid", "--mount-proc", "--kill-child"]
        command = [*isolate, sys.executable, "-u", __file__, "--isolated", scratch]
        if subprocess.run(command, env={"PATH": os.environ["PATH"]}, check=False).returncode:
            for log in sorted(Path(scratch).glob("node*/*.log")):
                print(f"--- {log.relative_to(scratch)}", *log.read_text().splitlines()[-15:], sep="\n")
            sys.exit("FAIL the image under kubeadm")


if __name__ == "__main__":
    main()
