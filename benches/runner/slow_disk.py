"""Fsync delay: holds back each fsync and fdatasync of a child process. See seccomp_unotify(2).

LD_PRELOAD does not reach Go's system calls. `strace --seccomp-bpf` stops a new thread at every
system call until its first fsync, which penalizes a server that syncs on a dedicated thread.
"""

import contextlib
import ctypes
import fcntl
import os
import platform
import select
import struct
import subprocess
import threading
import time
from collections import deque
from collections.abc import Callable
from concurrent.futures import ThreadPoolExecutor

# The numbers of seccomp, fsync and fdatasync.
SYSTEM_CALLS = {"x86_64": (317, 74, 75), "aarch64": (277, 82, 83)}
PR_SET_NO_NEW_PRIVS = 38
BPF_LOAD, BPF_JUMP_IF_EQUAL, BPF_RETURN = 0x20, 0x15, 0x06
# From <linux/seccomp.h>. WAIT_KILLABLE_RECV keeps Go's preemption signals from restarting a delay.
SET_MODE_FILTER, NEW_LISTENER, WAIT_KILLABLE_RECV = 1, 1 << 3, 1 << 5
RET_ALLOW, RET_USER_NOTIF = 0x7FFF0000, 0x7FC00000
NOTIF_RECV, NOTIF_SEND, NOTIF_BYTES, NOTIF_CONTINUE = 0xC0502100, 0xC0182101, 80, 1


def install_filter() -> int:
    """Filters the calling thread and its future children. Returns the notification descriptor."""
    seccomp, fsync, fdatasync = SYSTEM_CALLS[platform.machine()]
    instructions = [
        (BPF_LOAD, 0, 0, 0),
        (BPF_JUMP_IF_EQUAL, 2, 0, fsync),
        (BPF_JUMP_IF_EQUAL, 1, 0, fdatasync),
        (BPF_RETURN, 0, 0, RET_ALLOW),
        (BPF_RETURN, 0, 0, RET_USER_NOTIF),
    ]
    code = ctypes.create_string_buffer(b"".join(struct.pack("HBBI", *fields) for fields in instructions))
    program = struct.pack("HP", len(instructions), ctypes.addressof(code))
    libc = ctypes.CDLL(None, use_errno=True)
    libc.prctl(PR_SET_NO_NEW_PRIVS, *map(ctypes.c_ulong, (1, 0, 0, 0)))
    listener = int(libc.syscall(seccomp, SET_MODE_FILTER, NEW_LISTENER | WAIT_KILLABLE_RECV, program))
    if listener < 0:
        raise OSError(ctypes.get_errno(), "fsync delay needs seccomp notifications (Linux 5.19 or later)")
    return listener


class SlowDisk:
    """One member's disk. `delay_ms` may change while the member runs."""

    def __init__(self, delay_ms: float) -> None:
        self.delay_ms = delay_ms

    def launch(self, spawn: Callable[[], subprocess.Popen[bytes]]) -> subprocess.Popen[bytes]:
        # A filter cannot be removed, so a temporary thread installs it and starts the child.
        with ThreadPoolExecutor(1) as thread:
            listener = thread.submit(install_filter).result()
            threading.Thread(target=self.serve, args=[listener], daemon=True).start()
            return thread.submit(spawn).result()

    def serve(self, listener: int) -> None:
        """Resumes each call after the delay, until the child has exited. Concurrent delays overlap."""
        # A real disk does not wait for a core.
        with contextlib.suppress(PermissionError):
            os.sched_setscheduler(0, os.SCHED_FIFO, os.sched_param(1))
        # At most one entry per thread of the child.
        waiting: deque[tuple[float, int]] = deque()
        poller = select.poll()
        poller.register(listener, select.POLLIN)
        while True:
            # Only select has a precise timeout, and only poll reports a hang-up.
            select.select([listener], [], [], max(0, waiting[0][0] - time.monotonic()) if waiting else None)
            events = dict(poller.poll(0)).get(listener, 0)
            if events & select.POLLHUP:
                os.close(listener)
                return
            # ENOENT means that a signal has cancelled the call.
            with contextlib.suppress(FileNotFoundError, InterruptedError):
                if events & select.POLLIN:
                    (call,) = struct.unpack_from("Q", fcntl.ioctl(listener, NOTIF_RECV, bytes(NOTIF_BYTES)))
                    waiting.append((time.monotonic() + self.delay_ms / 1000, call))
                while waiting and waiting[0][0] <= time.monotonic():
                    fcntl.ioctl(listener, NOTIF_SEND, struct.pack("QqiI", waiting.popleft()[1], 0, 0, NOTIF_CONTINUE))
