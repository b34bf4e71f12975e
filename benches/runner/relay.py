"""Link delay: a TCP relay between loopback ports that delays data in each direction.

It needs neither privileges nor the kernel's netem module. It runs in its own process, so that it
does not compete for the interpreter lock. It uses select(2) because Python's epoll and asyncio round
timeouts up to a millisecond.
"""

import contextlib
import os
import select
import socket
import subprocess
import sys
import time
from collections import deque
from collections.abc import Iterator

# Per connection and direction. It allows 1 GB/s at a delay of 15 ms.
IN_FLIGHT_BYTES_MAX = 16 << 20
READ_BYTES_MAX = 256 << 10
# select(2) takes descriptors below 1,024.
CONNECTIONS_MAX = 400


@contextlib.contextmanager
def running(routes: dict[int, int], delay_ms: float) -> Iterator[None]:
    """Forwards each port in `routes` to its target port."""
    command = [sys.executable, "-I", __file__, str(delay_ms), *(f"{port}:{target}" for port, target in routes.items())]
    with subprocess.Popen(command, stdin=subprocess.PIPE, stdout=subprocess.PIPE, start_new_session=True) as process:
        if not process.stdout or not process.stdout.readline():
            raise RuntimeError("the relay did not start")
        yield


class Direction:
    """The data in flight from one socket to another. An empty chunk marks the end of the stream."""

    def __init__(self, source: socket.socket, sink: socket.socket) -> None:
        self.source, self.sink = source, sink
        self.chunks: deque[tuple[float, memoryview]] = deque()
        self.in_flight_bytes = 0
        self.is_open = True
        self.is_blocked = False

    def can_receive(self) -> bool:
        return self.is_open and not self.is_blocked and self.in_flight_bytes < IN_FLIGHT_BYTES_MAX

    def is_finished(self) -> bool:
        return not self.is_open and not self.chunks

    def receive(self, buffer: memoryview, due: float) -> None:
        try:
            length = self.source.recv_into(buffer)
        except ConnectionError:
            length = 0
        self.chunks.append((due, memoryview(bytes(buffer[:length]))))
        self.in_flight_bytes += length
        self.is_open = length > 0

    def deliver(self) -> None:
        self.is_blocked = False
        try:
            while self.chunks and self.chunks[0][0] <= time.monotonic():
                due, chunk = self.chunks[0]
                sent = self.sink.send(chunk)
                self.in_flight_bytes -= sent
                self.chunks.popleft()
                if not chunk:
                    self.sink.shutdown(socket.SHUT_WR)
                elif sent < len(chunk):
                    self.chunks.appendleft((due, chunk[sent:]))
        except BlockingIOError:
            self.is_blocked = True
        except OSError:
            # The receiver is gone. The opposite direction reports that to the sender.
            self.chunks.clear()
            self.is_open = False


def accept(listener: socket.socket, target: int) -> dict[socket.socket, Direction]:
    near, _ = listener.accept()
    try:
        far = socket.create_connection(("127.0.0.1", target))
    except ConnectionError:
        near.close()
        return {}
    for end in (near, far):
        end.setblocking(False)
        end.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)
    return {near: Direction(near, far), far: Direction(far, near)}


def serve(listeners: dict[socket.socket, int], delay_seconds: float) -> None:
    """Relays until standard input closes."""
    directions: dict[socket.socket, Direction] = {}
    buffer = memoryview(bytearray(READ_BYTES_MAX))
    while True:
        busy = [direction for direction in directions.values() if direction.chunks]
        for direction in busy:
            direction.deliver()
        for direction in busy:
            if direction.is_finished() and direction.sink in directions and directions[direction.sink].is_finished():
                for end in (direction.source, direction.sink):
                    directions.pop(end).source.close()
        sources = [source for source, direction in directions.items() if direction.can_receive()]
        if len(directions) < 2 * CONNECTIONS_MAX:
            sources += listeners
        sinks = [direction.sink for direction in busy if direction.is_blocked]
        deadlines = [direction.chunks[0][0] for direction in busy if direction.chunks and not direction.is_blocked]
        timeout = max(0, min(deadlines) - time.monotonic()) if deadlines else None
        readable, _, _ = select.select([sys.stdin, *sources], sinks, [], timeout)
        for source in readable:
            if not isinstance(source, socket.socket):
                return
            if source in listeners:
                directions |= accept(source, listeners[source])
            else:
                directions[source].receive(buffer, time.monotonic() + delay_seconds)


def main() -> None:
    # A real link does not wait for a core.
    with contextlib.suppress(PermissionError):
        os.sched_setscheduler(0, os.SCHED_FIFO, os.sched_param(1))
    routes = (map(int, route.split(":")) for route in sys.argv[2:])
    listeners = {socket.create_server(("127.0.0.1", port)): target for port, target in routes}
    print("ready", flush=True)
    serve(listeners, float(sys.argv[1]) / 1000)


if __name__ == "__main__":
    main()
