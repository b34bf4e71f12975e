"""Runs one command and leaves none of its processes behind. `shell.py` starts this as a program.

The supervisor stops the command when its own standard input closes, which also happens if the
runner is killed with SIGKILL. It is a subreaper (see prctl(2)), so orphaned servers remain its
descendants even if they start a new session.
"""

import contextlib
import ctypes
import os
import select
import shutil
import signal
import subprocess
import sys
import tempfile
import time
from pathlib import Path

PR_SET_CHILD_SUBREAPER = 36
POLL_SECONDS = 0.02
# Time to exit after each signal. On SIGTERM, jepsen stops its servers and deletes their data.
GRACE_SECONDS = 10
STOP_LINE = "verify: stopping the command"


def descendants() -> list[int]:
    children: dict[int, list[int]] = {}
    for pid in filter(str.isdigit, os.listdir("/proc")):
        # The process may have exited.
        with contextlib.suppress(OSError):
            parent = Path(f"/proc/{pid}/stat").read_bytes().rpartition(b")")[2].split()[1]
            children.setdefault(int(parent), []).append(int(pid))
    found = [os.getpid()]
    for process in found:
        found.extend(children.pop(process, []))
    return found[1:]


def reap() -> dict[int, int]:
    """Returns the exit codes of the children that have exited, by process ID."""
    codes = {}
    with contextlib.suppress(ChildProcessError):
        while (child := os.waitpid(-1, os.WNOHANG))[0]:
            code = os.waitstatus_to_exitcode(child[1])
            codes[child[0]] = code if code >= 0 else 128 - code
    return codes


def send(number: signal.Signals) -> None:
    for pid in descendants():
        with contextlib.suppress(ProcessLookupError, PermissionError):
            os.kill(pid, number)


def stop_descendants() -> None:
    send(signal.SIGTERM)
    # A nemesis may have paused a member.
    send(signal.SIGCONT)
    began = time.monotonic()
    while remaining := descendants():
        elapsed = time.monotonic() - began
        if elapsed > 2 * GRACE_SECONDS:
            print(f"verify: cannot stop processes {remaining}")
            return
        if elapsed > GRACE_SECONDS:
            send(signal.SIGKILL)
        time.sleep(POLL_SECONDS)
        reap()


def main(command: str) -> int:
    if ctypes.CDLL(None, use_errno=True).prctl(PR_SET_CHILD_SUBREAPER, 1, 0, 0, 0) != 0:
        raise OSError(ctypes.get_errno(), "cannot become a subreaper")
    # A service manager signals every process, so the command may react before the pipe closes.
    signals = []
    signal.signal(signal.SIGTERM, lambda number, _: signals.append(number))
    # The name is short because Unix socket paths are limited. PostgreSQL runs as another user.
    scratch = tempfile.mkdtemp(prefix="kv")
    os.chmod(scratch, 0o711)
    arguments = ["bash", "-euo", "pipefail", "-c", command]
    shell = subprocess.Popen(arguments, stdin=subprocess.DEVNULL, env=os.environ | {"TMPDIR": scratch})
    code, valid_bytes = None, 0
    while code is None and not select.select([sys.stdin], [], [], POLL_SECONDS)[0]:
        code = reap().get(shell.pid)
        size = os.fstat(sys.stdout.fileno()).st_size
        if signals:
            break
        valid_bytes = size
    # Stopping the servers makes a suite report failures that say nothing about the binary.
    if signals:
        code = None
        print(f"\n{STOP_LINE}; SIGTERM arrived after byte {valid_bytes}", flush=True)
    elif code is None:
        print(f"\n{STOP_LINE}", flush=True)
    stop_descendants()
    if code and os.listdir(scratch):
        print(f"verify: temporary files are kept in {scratch}")
    else:
        shutil.rmtree(scratch, ignore_errors=True)
    return 128 + signal.SIGTERM if code is None else code


if __name__ == "__main__":
    sys.exit(main(sys.argv[1]))
