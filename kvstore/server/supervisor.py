"""`kvstored --cores N`: runs a process for each node of this machine, and restarts those that end or hang.

The main node decides which nodes there are (`node/cores`). No request passes through this process. It has no
event loop, and no thread but its log's, so it can fork: a child starts quickly, and with the configuration of
its siblings even if the file has changed since.
"""

import gc
import logging
import math
import mmap
import os
import signal
import time
from collections.abc import Callable
from contextlib import suppress
from dataclasses import dataclass, field
from typing import Final, NoReturn

from kvstore.base.config import Config
from kvstore.base.config.cores import config_of_core
from kvstore.base.runtime import systemd
from kvstore.base.runtime.linux import is_working, set_process_name, signal_at_parents_end
from kvstore.base.runtime.log_lines import exit_now, label_lines
from kvstore.errors import Fatal
from kvstore.files import Locked, OsFiles, join
from kvstore.node.boot.identity import LOCK, DirectoryIdentity
from kvstore.node.cores.directories import directory_of, extra_cores, identity_of
from kvstore.server.process import HURRY, PING_S
from kvstore.types import NodeId
from kvstore.wire.boot_messages import REMOVED

log = logging.getLogger(__name__)

CHECK_S: Final = 0.25
RESTART_S_MIN: Final = 0.1
RESTART_S_MAX: Final = 10.0
"""The longest pause before a restart. The pause doubles whenever a process lived for less than this."""
FROZEN_S_MAX: Final = 5.0
"""A node is killed once its event loop has stood still this long, because it would still get connections.
The time counts only while none of the node's threads is working, and another node of the machine runs
normally."""
HUNG_S_MAX: Final = 60.0
"""A node whose event loop has stood still this long is killed even if it is busy, or waits for a processor or
its disk."""
CLOSE_S: Final = 10.0
"""During a stop, a silent node is killed after `timeouts.stop_s` plus this, which is before systemd would do
it."""
FAILED_S: Final = 30.0
"""If every node has exited with an error within this time, the supervisor does so too."""

_STOP_SIGNALS: Final = (signal.SIGTERM, signal.SIGINT)
_SIGNALS: Final = {*_STOP_SIGNALS, signal.SIGHUP, signal.SIGCHLD, signal.SIGALRM}

type RunNode = Callable[[Config, NodeId, str, Callable[[], None]], int]


@dataclass
class Child:
    node: NodeId
    pid: int | None = None
    start_at: float = 0.0
    """When the process was started, or may be started again."""
    pause_s: float = 0.0
    failed_at: float = -math.inf
    silent_s: float | None = None
    """The time since the last ping. None before the first, because a start can take long."""
    frozen_s: float = 0.0
    """The part of `silent_s` that counts towards `FROZEN_S_MAX`."""
    ping: mmap.mmap = field(default_factory=lambda: mmap.mmap(-1, 1))
    """A byte of shared memory, which the process sets and the supervisor clears."""

    def ping_watchdog(self) -> None:
        self.ping[0] = 1


class Supervisor:
    def __init__(self, config: Config, machine: NodeId, data: str, run_node: RunNode) -> None:
        self._config = config
        self._machine = machine
        self._data = data
        self._run_node = run_node
        self._files = OsFiles()
        self._children = {1: Child(machine)}
        """The nodes' processes, by the number of their core."""
        self._is_stopping = False
        self._exit_code = 0

    def run(self) -> int:
        """Supervise until a stop signal, the machine's removal, or the failure of all its nodes."""
        # If SIGCHLD is ignored, as it may be by inheritance, the kernel discards the exit codes.
        signal.signal(signal.SIGCHLD, signal.SIG_DFL)
        signal.pthread_sigmask(signal.SIG_BLOCK, _SIGNALS)
        signal.setitimer(signal.ITIMER_REAL, CHECK_S, CHECK_S)
        # Without this, each child's garbage collector would write to the shared pages, and so copy them.
        gc.freeze()
        while not self._is_stopping or any(child.pid for child in self._children.values()):
            if not self._is_stopping:
                with suppress(OSError):  # The main node reads the same directories, and reports any error.
                    self._follow_directories()
                self._start_due()
            received = signal.sigwait(_SIGNALS)
            if received == signal.SIGALRM:
                self._kill_hung()
            elif received == signal.SIGHUP:
                self._signal_all(signal.SIGHUP)
            elif received in _STOP_SIGNALS:
                self._stop()
            self._reap()
        return self._exit_code

    def _stop(self) -> None:
        self._signal_all(HURRY if self._is_stopping else signal.SIGTERM)
        self._is_stopping = True

    def _signal_all(self, number: int) -> None:
        for child in self._children.values():
            if child.pid:
                os.kill(child.pid, number)

    # ---- starting --------------------------------------------------------------------------------

    def _follow_directories(self) -> None:
        for core in {*extra_cores(self._files, self._data), *self._children} - {1}:
            child = self._children.get(core)
            if child is not None and child.pid:
                continue
            identity = self._identity_of(core)
            if identity is None or not identity.is_member or self._is_locked(core):
                self._children.pop(core, None)
            elif child is None or child.node != identity.node:
                self._children[core] = Child(identity.node)

    def _is_locked(self, core: int) -> bool:
        """Whether the core's directory is locked, as it is while the main node is still adding that node."""
        try:
            self._files.lock(join(directory_of(self._data, core), LOCK)).release()
        except OSError as error:
            return isinstance(error, Locked)
        return False

    def _identity_of(self, core: int) -> DirectoryIdentity | None:
        try:
            return identity_of(self._files, self._data, core, self._machine)
        except Fatal, OSError:
            return None  # The main node reads the same file, and reports the error.

    def _start_due(self) -> None:
        parent = os.getpid()
        for core, child in self._children.items():
            if child.pid or time.monotonic() < child.start_at:
                continue
            child.start_at, child.silent_s, child.ping[0] = time.monotonic(), None, 0
            try:
                child.pid = os.fork() or self._become(core, child, parent)
            except OSError as error:
                self._restart_later(child, f"could not be started: {error}")
            else:
                log.info("node %s runs as process %d", child.node, child.pid)

    def _become(self, core: int, child: Child, parent: int) -> NoReturn:
        code = 1
        try:
            signal_at_parents_end(signal.SIGKILL)
            if os.getppid() == parent:
                set_process_name(child.node)
                label_lines(child.node)
                signal.signal(signal.SIGINT, signal.SIG_DFL)
                signal.pthread_sigmask(signal.SIG_UNBLOCK, _SIGNALS)
                config = config_of_core(self._config, child.node, core)
                code = self._run_node(config, child.node, directory_of(self._data, core), child.ping_watchdog)
        except Exception:
            log.exception("node %s has failed", child.node)
        finally:
            exit_now(code)

    # ---- ending ----------------------------------------------------------------------------------

    def _kill_hung(self) -> None:
        """Kill the nodes that have stopped pinging. Time is counted in checks, so that suspending the whole
        machine kills no node."""
        limit_s = self._config.timeouts.stop_s + CLOSE_S if self._is_stopping else HUNG_S_MAX
        has_live_child = not self._is_stopping and any(
            each.pid and each.silent_s is not None and each.silent_s < FROZEN_S_MAX / 2
            for each in self._children.values()
        )
        for child in self._children.values():
            if child.ping[0]:
                child.ping[0], child.silent_s, child.frozen_s = 0, 0.0, 0.0
            elif child.pid and child.silent_s is not None:
                child.silent_s += CHECK_S
                # `is_working` reads /proc, so call it only once a ping is overdue.
                if has_live_child and (child.silent_s <= PING_S or not is_working(child.pid)):
                    child.frozen_s += CHECK_S
                if child.silent_s >= limit_s or child.frozen_s >= FROZEN_S_MAX:
                    log.error("node %s has hung for %g s, and is killed", child.node, child.silent_s)
                    os.kill(child.pid, signal.SIGKILL)
                    child.silent_s = None

    def _reap(self) -> None:
        """Collect the processes that have ended. They need not be nodes: the first process of a container
        also inherits orphans."""
        while any(child.pid for child in self._children.values()):
            pid, status = os.waitpid(-1, os.WNOHANG)
            if not pid:
                return
            for core, child in self._children.items():
                if child.pid == pid:
                    child.pid = None
                    self._on_exit(core, child, os.waitstatus_to_exitcode(status))

    def _on_exit(self, core: int, child: Child, code: int) -> None:
        ending = f"was ended by signal {-code}" if code < 0 else f"exited with {code}"
        identity, now = self._identity_of(core), time.monotonic()
        if code > 0:
            child.failed_at = now
        if self._is_stopping:
            # Death by a stop signal is not an error. A process that is still starting has no signal handlers
            # yet, so the signal kills it.
            if -code not in (0, *_STOP_SIGNALS, HURRY):
                log.error("node %s %s", child.node, ending)
                self._exit_code = 1
        elif all(now - each.failed_at < FAILED_S for each in self._children.values()):
            log.critical("%s stops, because all of its nodes have failed: see above", self._machine)
            self._exit_code = 1
            self._stop()
        elif core == 1 and identity is not None and identity.stage == REMOVED:
            self._stop()
        elif core == 1 or (identity is not None and identity.is_member):
            self._restart_later(child, ending)

    def _restart_later(self, child: Child, ending: str) -> None:
        now = time.monotonic()
        doubled_s = 2 * child.pause_s if now - child.start_at < RESTART_S_MAX else 0.0
        child.pause_s = min(max(doubled_s, RESTART_S_MIN), RESTART_S_MAX)
        child.start_at = now + child.pause_s
        log.error("node %s %s, and is restarted in %g s", child.node, ending, child.pause_s)
        if child.node == self._machine and child.pause_s == RESTART_S_MAX:
            # The main node normally reports to systemd, but it keeps failing before it gets that far.
            systemd.report(f"waiting: {child.node} {ending}")
