"""Configures mutual TLS as kubeadm does: one CA, and RSA keys of 2,048 bits."""

import ssl
from pathlib import Path

from . import host
from .cluster import Member


def issue(directory: Path, name: str) -> None:
    """Creates NAME.crt and NAME.key unless they exist. The certificate `ca` signs the others."""
    path = directory / name
    if path.with_suffix(".crt").exists():
        return
    command = ["openssl", "req", "-x509", "-nodes", "-newkey", "rsa:2048", "-subj", f"/CN={name}"]
    if name != "ca":
        issue(directory, "ca")
        command += ["-CA", f"{directory}/ca.crt", "-CAkey", f"{directory}/ca.key"]
        command += ["-addext", "subjectAltName=IP:127.0.0.1", "-addext", "basicConstraints=CA:FALSE"]
    host.run(*command, "-keyout", f"{path}.key", "-out", f"{path}.crt")


def flags(directory: Path, prefix: str) -> list[str]:
    issue(directory, "member")
    return [
        f"--{prefix}cert-file={directory}/member.crt",
        f"--{prefix}key-file={directory}/member.key",
        f"--{prefix}trusted-ca-file={directory}/ca.crt",
        f"--{prefix}client-cert-auth",
    ]


def secure_peers(members: list[Member], directory: Path) -> None:
    for member in members:
        member.peer_url = member.peer_url.replace("http:", "https:")
        member.flags += flags(directory, "peer-")


def secure_clients(members: list[Member], directory: Path) -> None:
    issue(directory, "client")
    context = ssl.SSLContext(ssl.PROTOCOL_TLS_CLIENT)
    context.load_verify_locations(directory / "ca.crt")
    context.load_cert_chain(directory / "client.crt", directory / "client.key")
    for member in members:
        member.client_url = member.client_url.replace("http:", "https:")
        member.tls = context
        member.load_flags.append(f"--tls={directory}")
        member.flags += flags(directory, "")
