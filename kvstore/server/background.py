"""Background processes that must not outlive their parent, such as the nodes of a demo or a test."""

import os
import signal
import socket
import subprocess
import sys
import time
from collections.abc import Mapping, Sequence
from contextlib import ExitStack
from pathlib import Path


def start(
    command: Sequence[str], log: Path, environment: Mapping[str, str] | None = None
) -> subprocess.Popen[bytes]:
    """Starts a kvstore program with its output in `log`. `environment` is added to the parent's own."""
    with log.open("wb") as sink:
        return subprocess.Popen(
            command,
            stdin=subprocess.DEVNULL,
            stdout=sink,
            stderr=subprocess.STDOUT,
            env={**os.environ, **(environment or {})},
            # Keep the terminal's Ctrl-C from reaching the process: the parent decides when to stop it.
            start_new_session=True,
            preexec_fn=die_with_parent if sys.platform == "linux" else None,
        )


def end(processes: Sequence[subprocess.Popen[bytes]], limit_s: float) -> None:
    """Sends SIGTERM to the processes, and kills those that have not exited after `limit_s`."""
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
    """Returns ports that were free a moment ago. The sockets stay bound until all ports are chosen, so that
    no port is chosen twice."""
    with ExitStack() as stack:
        sockets = [stack.enter_context(socket.socket()) for _ in range(count)]
        for each in sockets:
            each.bind(("127.0.0.1", 0))
        return [each.getsockname()[1] for each in sockets]


def are_free(ports: Sequence[int]) -> bool:
    try:
        for port in ports:
            # Bind with SO_REUSEADDR as a server does, so that sockets in TIME_WAIT do not count.
            socket.create_server(("127.0.0.1", port)).close()
    except OSError:
        return False
    return True


def try_claim(ports: Sequence[int], claim: socket.socket) -> bool:
    """Like `are_free`. Until its servers listen, another demo would find the same ports free, so this binds
    the UDP socket `claim` to the first one."""
    try:
        claim.bind(("127.0.0.1", ports[0]))
    except OSError:
        return False
    return are_free(ports)


def die_with_parent() -> None:
    """Has Linux send SIGTERM to the calling process when its parent dies, even by SIGKILL."""
    from kvstore.base.runtime.linux import signal_at_parents_end

    signal_at_parents_end(signal.SIGTERM)
