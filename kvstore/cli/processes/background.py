"""Processes that run beside kvctl, and end with it."""

from __future__ import annotations

import os
import signal
import socket
import subprocess
import sys
import time
from collections.abc import Mapping, Sequence
from pathlib import Path

import kvstore


def start(
    command: Sequence[str], log: Path, environment: Mapping[str, str] | None = None
) -> subprocess.Popen[bytes]:
    """Start a program of this package; what it says goes to `log`. `environment` is added to ours."""
    with log.open("wb") as sink:
        return subprocess.Popen(
            command,
            stdin=subprocess.DEVNULL,
            stdout=sink,
            stderr=subprocess.STDOUT,
            env={**importable(), **(environment or {})},
            # Ctrl-C is for kvctl: it stops them in an orderly way.
            start_new_session=True,
            preexec_fn=_die_with_parent if sys.platform == "linux" else None,
        )


def end(processes: Sequence[subprocess.Popen[bytes]], limit_s: float) -> None:
    """Ask processes to end, wait for them, and kill those that do not."""
    for process in processes:
        if process.poll() is None:
            process.terminate()
    deadline = time.monotonic() + limit_s
    for process in processes:
        try:
            process.wait(max(0.0, deadline - time.monotonic()))
        except subprocess.TimeoutExpired:
            process.kill()
            process.wait()


def free_ports(count: int) -> list[int]:
    """Ports that were free a moment ago. All are held until the last is known, so that none repeats."""
    sockets = []
    try:
        for _ in range(count):
            held = socket.socket()
            sockets.append(held)
            held.bind(("127.0.0.1", 0))
        return [held.getsockname()[1] for held in sockets]
    finally:
        for held in sockets:
            held.close()


def are_free(ports: Sequence[int]) -> bool:
    try:
        for port in ports:
            # As a server does it: what an earlier one left in TIME_WAIT is no obstacle.
            socket.create_server(("127.0.0.1", port)).close()
    except OSError:
        return False
    return True


def importable() -> dict[str, str]:
    """Our environment, in which child processes find this very package."""
    here = str(Path(kvstore.__file__).parent.parent)
    return {**os.environ, "PYTHONPATH": os.pathsep.join(filter(None, [here, os.environ.get("PYTHONPATH")]))}


def _die_with_parent() -> None:
    """Linux: have the kernel end this process when kvctl is killed without a chance to clean up."""
    import ctypes

    set_parent_death_signal = 1
    library = ctypes.CDLL(None, use_errno=True)
    library.prctl(set_parent_death_signal, signal.SIGTERM)
