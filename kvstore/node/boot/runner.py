"""Runs the first-boot protocol (`agreement.Boot`): ticks it, persists its state and sends its messages.

The runner keeps answering after the node has become a member. A member's answer lets late seeds complete
their boot, and stops seeds that come back with an empty disk.
"""

import logging
from collections.abc import Callable
from typing import Final

from kvstore.base.runtime.protocols import Runtime
from kvstore.errors import Fatal
from kvstore.node.boot.agreement import Boot
from kvstore.node.boot.identity import DataDirectory, DirectoryIdentity
from kvstore.types import NodeId
from kvstore.wire.boot_messages import BootState

log = logging.getLogger(__name__)

TICK_S: Final = 0.2


class BootRunner:
    """Does the I/O for a `Boot`.

    Calls `on_member` once membership is durable, directly from `start` if the node was a member already.
    Calls `on_fatal` instead if the cluster refuses the node or the disk fails. `prepare(identity, go_on)`
    runs before each write of the file `identity`: it must persist whatever has to be on disk first, and then
    call `go_on`."""

    def __init__(
        self,
        boot: Boot,
        directory: DataDirectory,
        runtime: Runtime,
        send: Callable[[NodeId, BootState], None],
        on_member: Callable[[], None],
        on_fatal: Callable[[BaseException], None],
        *,
        prepare: Callable[[DirectoryIdentity, Callable[[], None]], None] = lambda identity, go_on: go_on(),
    ) -> None:
        self._boot = boot
        self._directory = directory
        self._runtime = runtime
        self._send = send
        self._on_member = on_member
        self._on_fatal = on_fatal
        self._prepare = prepare
        self._is_stopped = False
        self._has_announced = False
        self._logged_reasons: list[str] = []

    def start(self) -> None:
        if self._boot.is_member:
            self._drain()
        else:
            self._tick()

    def stop(self) -> None:
        self._is_stopped = True

    def on_message(self, node: NodeId, state: BootState) -> None:
        if not self._is_stopped:
            self._boot.on_message(node, state)
            self._drain()

    def greet(self, node: NodeId) -> None:
        """Send our boot state to `node`, whose link has just come up."""
        if not self._is_stopped:
            self._boot.greet(node)
            self._drain()

    def _tick(self) -> None:
        if self._is_stopped or self._boot.is_member:
            return
        self._boot.tick()
        self._drain()
        waiting_for = self._boot.waiting_for()
        if waiting_for != self._logged_reasons:
            self._logged_reasons = waiting_for
            log.info("first boot waits for: %s", "; ".join(waiting_for) or "nothing")
        self._runtime.call_later(TICK_S, self._tick)

    def _drain(self) -> None:
        while self._boot.has_ready():
            ready = self._boot.take_ready()
            for node, state in ready.messages:
                self._send(node, state)
            if (identity := ready.persist) is not None:
                self._persist(identity)
        if self._boot.refusal is not None:
            self._fail(self._boot.refusal)
        elif self._boot.is_member and not self._has_announced:
            self._has_announced = True
            log.info("member: %s", self._boot.identity.describe())
            self._on_member()

    def _persist(self, identity: DirectoryIdentity) -> None:
        def done(_result: object, error: BaseException | None) -> None:
            if self._is_stopped:
                return
            if error is not None:
                self._fail(Fatal(f"identity of {self._directory.path} could not be written: {error}"))
                return
            self._boot.persisted(identity)
            self._drain()

        def save() -> None:
            if not self._is_stopped:
                self._runtime.in_thread(lambda: self._directory.save(identity), done, thread="files")

        self._prepare(identity, save)

    def _fail(self, error: BaseException) -> None:
        self._is_stopped = True
        self._on_fatal(error)
