"""Generates varied applications and nodes, and the statuses that kubelets report, for capture.py."""

import base64
import json
import random
import re
import time
import uuid
from pathlib import Path
from typing import Any

Json = dict[str, Any]

RANDOM = random.Random(1)
# The manual supplies a few thousand words, so that applications share few names.
MANUAL = " ".join(page.read_text() for page in (Path(__file__).parents[3] / "docs/src").rglob("*.md"))
WORDS = sorted(set(re.findall(r"\b[a-z]{3,10}\b", MANUAL)))
COMMON_VARIABLES = [
    "LOG_LEVEL",
    "PORT",
    "TZ",
    "GOMAXPROCS",
    "JAVA_OPTS",
    "DATABASE_URL",
    "OTEL_SERVICE_NAME",
    "NO_PROXY",
    "REGION",
]


def words(count: int, separator: str = "-") -> str:
    return separator.join(RANDOM.choices(WORDS, k=count))


def suffix(length: int) -> str:
    return "".join(RANDOM.choices("bcdfghjklmnpqrstvwxz2456789", k=length))


def digest() -> str:
    return RANDOM.randbytes(32).hex()


def uid() -> str:
    return str(uuid.UUID(bytes=RANDOM.randbytes(16), version=4))


def dotted(count: int, limit: int) -> str:
    return ".".join(str(RANDOM.randrange(1, limit)) for _ in range(count))


def timestamp(age_seconds: float = 0) -> str:
    return time.strftime("%Y-%m-%dT%H:%M:%SZ", time.gmtime(time.time() - age_seconds))


def setting() -> str:
    url = f"https://{words(2)}.{words(1)}.svc.cluster.local:{RANDOM.randrange(1024, 9999)}/{words(1)}"
    number = str(RANDOM.randrange(10000))
    return RANDOM.choice(["true", "false", number, f"{number}ms", url, url, words(1), words(3, ","), uid()])


def variable(name: str, application: str) -> Json:
    source = RANDOM.choices(["value", "secretKeyRef", "configMapKeyRef", "fieldRef"], [14, 3, 2, 1])[0]
    if source == "value":
        return {"name": name, "value": setting()}
    if source == "fieldRef":
        return {"name": name, "valueFrom": {source: {"fieldPath": RANDOM.choice(["metadata.name", "status.podIP"])}}}
    return {"name": name, "valueFrom": {source: {"name": application, "key": name.lower()}}}


def probe(port: int) -> Json:
    actions: list[Json] = [
        {"httpGet": {"path": RANDOM.choice(["/healthz", "/ready", "/" + words(2, "/")]), "port": port}},
        {"tcpSocket": {"port": port}},
        {"exec": {"command": ["/bin/sh", "-c", words(4, " ")]}},
    ]
    timing = {"initialDelaySeconds": RANDOM.randrange(60), "periodSeconds": RANDOM.choice([5, 10, 30])}
    return RANDOM.choices(actions, [4, 1, 1])[0] | timing


def container(name: str, variables: int) -> Json:
    port = RANDOM.randrange(1024, 20000)
    names = RANDOM.sample(COMMON_VARIABLES, 3) + [words(RANDOM.randint(2, 3), "_").upper() for _ in range(variables)]
    memory = {"memory": f"{64 * RANDOM.randint(1, 64)}Mi"}
    result: Json = {
        "name": name,
        "image": f"images.example/{words(1)}/{name}:{RANDOM.choice([dotted(3, 30), digest()[:12]])}",
        "args": [f"--{words(2)}={setting()}" for _ in range(RANDOM.randrange(7))],
        "env": [variable(one, name) for one in dict.fromkeys(names)],
        "ports": [{"name": words(1), "containerPort": port}],
        "resources": {"requests": memory | {"cpu": f"{50 * RANDOM.randint(1, 40)}m"}, "limits": memory},
        "volumeMounts": [{"name": one, "mountPath": f"/etc/{words(2, '/')}"} for one in ("config", "secrets")],
    }
    for kind in RANDOM.sample(["livenessProbe", "readinessProbe", "startupProbe"], RANDOM.randint(1, 3)):
        result[kind] = probe(port)
    if RANDOM.random() < 0.6:
        result["securityContext"] = {"runAsUser": RANDOM.randrange(1, 65535), "capabilities": {"drop": ["ALL"]}}
    return result


SIDECARS = [container(words(2), RANDOM.randint(2, 14)) for _ in range(12)]


def pod_template(name: str) -> Json:
    labels = {"app": name} | {f"app.kubernetes.io/{key}": words(1) for key in ("component", "part-of", "instance")}
    annotations = {f"{words(1)}.example/{words(2)}": setting() for _ in range(RANDOM.randint(1, 8))}
    annotations["checksum/config"] = digest()
    if RANDOM.random() < 0.4:
        annotations[words(2)] = json.dumps({words(1): setting() for _ in range(RANDOM.randint(3, 15))})
    spec: Json = {
        "containers": [container(name, RANDOM.randint(5, 36)), *RANDOM.sample(SIDECARS, RANDOM.randint(0, 2))],
        "volumes": [
            {"name": "config", "configMap": {"name": name}},
            {"name": "secrets", "secret": {"secretName": name}},
        ],
    }
    if RANDOM.random() < 0.5:
        term = {"topologyKey": "kubernetes.io/hostname", "labelSelector": {"matchLabels": {"app": name}}}
        spec["affinity"] = {"podAntiAffinity": {"requiredDuringSchedulingIgnoredDuringExecution": [term]}}
    return {"metadata": {"labels": labels, "annotations": annotations}, "spec": spec}


def pod_status(pod: Json, host_address: str, restarts: int) -> Json:
    age = RANDOM.randrange(60, 3_000_000)
    address = pod["status"].get("podIP") or f"10.{dotted(3, 255)}"
    kinds = ("PodReadyToStartContainers", "Initialized", "Ready", "ContainersReady", "PodScheduled")
    containers = [
        {
            "name": one["name"],
            "image": one["image"],
            "imageID": f"{one['image'].split(':')[0]}@sha256:{random.Random(one['image']).randbytes(32).hex()}",
            "containerID": f"containerd://{digest()}",
            "ready": True,
            "started": True,
            "restartCount": restarts,
            "state": {"running": {"startedAt": timestamp(age - RANDOM.randrange(30))}},
            "resources": one["resources"],
            "volumeMounts": one["volumeMounts"],
        }
        for one in pod["spec"]["containers"]
    ]
    return {
        "phase": "Running",
        "conditions": [
            {"type": kind, "status": "True", "lastTransitionTime": timestamp(age - RANDOM.randrange(30))}
            for kind in kinds
        ],
        "hostIP": host_address,
        "hostIPs": [{"ip": host_address}],
        "podIP": address,
        "podIPs": [{"ip": address}],
        "startTime": timestamp(age),
        "containerStatuses": containers,
    }


def node(name: str, address: str, images: list[str]) -> Json:
    capacity = {"cpu": str(8 << RANDOM.randrange(4)), "memory": f"{RANDOM.randrange(1 << 28)}Ki", "pods": "110"}
    conditions = [
        {"type": kind, "status": str(kind == "Ready"), "lastHeartbeatTime": timestamp(RANDOM.randrange(300))}
        for kind in ("MemoryPressure", "DiskPressure", "PIDPressure", "Ready")
    ]
    return {
        "metadata": {"name": name, "labels": {"kubernetes.io/hostname": name, "pool": words(1)}},
        "status": {
            "capacity": capacity,
            "conditions": conditions,
            "addresses": [{"type": "InternalIP", "address": address}],
            "nodeInfo": {"machineID": digest()[:32], "systemUUID": uid(), "bootID": uid()},
            "images": [
                {"names": [image, f"{image.split(':')[0]}@sha256:{random.Random(image).randbytes(32).hex()}"]}
                for image in RANDOM.choices(images, k=RANDOM.randint(10, 40))
            ],
        },
    }


def configuration() -> Json:
    return {"config.yaml": "".join(f"{words(2, '_')}: {setting()}\n" for _ in range(RANDOM.randint(3, 90)))}


def secrets() -> Json:
    """Returns random text of the sizes of passwords and certificates, encoded for the API."""
    texts = [base64.b64encode(RANDOM.randbytes(size)) for size in RANDOM.choices([18, 32, 900], k=3)]
    return {words(2): base64.b64encode(text).decode() for text in texts}
