"""What the kernel alone takes for an operation: in servers that make the system calls which it needs, and nothing else.

They have one thread, and know no protocol, no keys and no Raft. Only their time in the kernel is counted. That is an estimate and no bound: Python
between the calls, and a slower client, make it larger. Of three members two take part, which is a quorum.
"""

import contextlib
import mmap
import multiprocessing
import os
import select
import socket
import tempfile
import time
from pathlib import Path
from typing import NamedTuple

from cluster import TICKS

REQUEST = bytes(300)
PAGE_BYTES, LOG_PAGES = 4096, 1024
IDLE_SECONDS_MAX = 10


class Shape(NamedTuple):
    """An operation, as the kernel sees it."""

    # Each has a connection, and one request under way.
    clients: int
    answer_bytes: int = 64
    # So many members have it on their disk before the answer.
    disks: int = 0


class Log:
    """A file that is written already, as kelson's are: a sync costs no commit of the file system's journal."""

    def __init__(self, directory: Path):
        self.file = tempfile.NamedTemporaryFile(dir=directory)
        self.file.write(bytes(PAGE_BYTES * LOG_PAGES))
        self.file.flush()
        os.fsync(self.file.fileno())
        self.direct, self.page, self.count = os.open(self.file.name, os.O_WRONLY | os.O_DIRECT), mmap.mmap(-1, PAGE_BYTES), 0

    def append(self) -> None:
        os.pwrite(self.direct, self.page, self.count % LOG_PAGES * PAGE_BYTES)
        os.fdatasync(self.direct)
        self.count += 1


def connected() -> tuple[socket.socket, socket.socket]:
    with socket.create_server(("127.0.0.1", 0)) as listener:
        ends = socket.create_connection(listener.getsockname()), listener.accept()[0]
    for end in ends:
        end.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)
    return ends


def serve(clients: list[socket.socket], answer_bytes: int, log: Log | None, follower: socket.socket | None) -> None:
    """Until it is ended, or nobody asks any more."""
    answer, by_descriptor, poll = bytes(answer_bytes), {client.fileno(): client for client in clients}, select.epoll()
    for client in clients:
        poll.register(client, select.EPOLLIN)
    while ready := poll.poll(IDLE_SECONDS_MAX, len(clients)):
        for descriptor, _ in ready:
            request = by_descriptor[descriptor].recv(len(REQUEST))
            if follower:
                follower.sendall(request)
            if log:
                log.append()
            if follower:
                follower.recv(len(REQUEST))
            by_descriptor[descriptor].sendall(answer)


def ask(connections: list[socket.socket], answer_bytes: int, seconds: float) -> int:
    """Returns how many answers came."""
    answer, count, end = bytearray(answer_bytes), 0, time.monotonic() + seconds
    while time.monotonic() < end:
        for connection in connections:
            connection.sendall(REQUEST)
        for connection in connections:
            if connection.recv_into(answer, answer_bytes, socket.MSG_WAITALL) < answer_bytes:
                raise ConnectionError("the server that only makes system calls has ended")
        count += len(connections)
    return count


def kernel_seconds(pid: int) -> float:
    return int(Path(f"/proc/{pid}/stat").read_text().rpartition(")")[2].split()[12]) / TICKS


def measure(shape: Shape, directory: Path, seconds: float) -> dict[str, float]:
    """One run: the `rate` of operations, and the `cpu` of the kernel in all servers for one, in µs."""
    with contextlib.ExitStack() as running:
        def start(clients: list[socket.socket], *arguments) -> int:
            server = multiprocessing.get_context("fork").Process(target=serve, args=(clients, *arguments), daemon=True)
            server.start()
            running.callback(server.join)
            running.callback(server.kill)
            # So that its end is noticed.
            for client in clients:
                client.close()
            return server.pid

        def pair() -> list[socket.socket]:
            return [running.enter_context(end) for end in connected()]

        def log() -> Log:
            made = Log(directory)
            running.enter_context(made.file)
            running.callback(os.close, made.direct)
            return made

        ours, theirs = zip(*(pair() for _ in range(shape.clients)))
        follower, leader = pair() if shape.disks > 1 else (None, None)
        pids = [start([leader], shape.answer_bytes, log(), None)] if leader else []
        pids.append(start(theirs, shape.answer_bytes, log() if shape.disks else None, follower))
        before = sum(map(kernel_seconds, pids))
        count = ask(ours, shape.answer_bytes, seconds)
        return {"rate": count / seconds, "cpu": (sum(map(kernel_seconds, pids)) - before) * 1e6 / count}
