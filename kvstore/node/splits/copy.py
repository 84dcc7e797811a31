"""Makes the tablets of a shard's two children from this node's replica of the shard, the *parent*.

A tablet is the database of one replica. The copy is local and in no log: until the children are logged,
the next start deletes their directories. So a copy can be dropped at any time, and its failure never harms
the parent."""

import logging
from collections.abc import Callable
from enum import Enum, auto
from typing import Final, NamedTuple

from kvstore.base.runtime.promises import warn_on_error
from kvstore.errors import Corrupt, DiskFull, Fatal
from kvstore.node.disk.tablets import Tablets
from kvstore.node.replication.host import Host
from kvstore.node.replication.replica import Replica
from kvstore.placement import ShardMap
from kvstore.raft.messages import SnapshotMeta
from kvstore.store.engine.interface import Engine
from kvstore.store.splits.copier import Copier
from kvstore.types import Incarnation, ShardId

log = logging.getLogger(__name__)

THREAD: Final = "splits"
"""Copies have their own disk thread. On the tablets' shared thread, the final flush could queue behind a
checkpoint while the sealed shard's clients wait."""
UNFLUSHED_RECORDS_MAX: Final = 5000
"""A ready copy is flushed again after this many writes to the parent, to keep the final flush short."""


class Step(Enum):
    OPENING = auto()
    COPYING = auto()
    FLUSHING = auto()
    READY = auto()
    """Both halves are complete and flushed, and receive the parent's writes until it is sealed. A large
    write leads back to COPYING, but the parent stays ready to seal."""
    FINISHING = auto()
    """The parent is sealed, and the completed halves are being flushed."""
    FINISHED = auto()
    ENDED = auto()
    """The copy was dropped, or its halves have become the children's tablets."""


class Half(NamedTuple):
    """The future tablet of one child."""

    shard: ShardId
    incarnation: Incarnation
    directory: str


class Copy:
    """Takes one copy through its steps. The owner calls `copy_slice` while the step is COPYING, and `advance`
    when the parent is sealed and from time to time. `on_step` is called when disk work has ended, or the copy
    has failed."""

    def __init__(
        self,
        host: Host,
        tablets: Tablets,
        shard_map: ShardMap,
        parent: Replica,
        incarnation: Incarnation,
        on_step: Callable[[Copy], None],
    ) -> None:
        self._host = host
        self._tablets = tablets
        self._on_step = on_step
        self.parent = parent
        self._machine = parent.machine
        self.halves = tuple(
            Half(child, incarnation, tablets.fresh_name(child, incarnation))
            for child in shard_map.children_of(parent.shard)
        )
        self.engines: dict[Half, Engine] = {}
        self.step = Step.OPENING
        self.start: SnapshotMeta | None = None
        """The log position and the members with which both children start. Known from FINISHING on."""
        self.failure: BaseException | None = None
        self._copier: Copier | None = None
        self._flushed_count = 0
        """The parent's `written_count` when the last flush began."""
        self._in_thread(self._open, lambda: self._begin(shard_map))

    @property
    def is_current(self) -> bool:
        """False once the parent has been destroyed or halted, or a snapshot has replaced its tablet."""
        parent = self.parent
        return self._host.replicas.get(parent.shard) is parent and parent.machine is self._machine

    def _open(self) -> None:
        for half in self.halves:
            self.engines[half] = self._tablets.open_engine(self._tablets.path(half.directory))

    def _begin(self, shard_map: ShardMap) -> None:
        self._copier = Copier(self._machine, shard_map, self.parent.shard, *self.engines.values())
        self.step = Step.COPYING

    def copy_slice(self) -> None:
        self._attempt(self._copy_slice)

    def _copy_slice(self, copier: Copier) -> None:
        if any(engine.is_stalled() for engine in self.engines.values()):
            return
        copier.step()
        # Under a bulk load some write is always deferred, so the seal must not wait for a whole copy.
        is_seal_waiting = self._machine.seal is None and not self.parent.is_ready_to_seal
        if copier.is_whole or (copier.has_passed_all and is_seal_waiting):
            self._flush(copier)

    def advance(self) -> None:
        if self.step is Step.READY:
            self._attempt(self._advance)

    def _advance(self, copier: Copier) -> None:
        if copier.failure is not None:
            raise copier.failure
        unflushed_count = self._machine.written_count - self._flushed_count
        if not copier.is_whole:
            self.step = Step.COPYING
            self._on_step(self)
        elif self._machine.seal is not None or unflushed_count > UNFLUSHED_RECORDS_MAX:
            self._flush(copier)

    def _flush(self, copier: Copier) -> None:
        if self._machine.seal is None:
            self._flushed_count = self._machine.written_count
            self.step = Step.FLUSHING
            self._in_thread(self._make_durable, self._become_ready)
        else:
            self.start = copier.finish()
            self.step = Step.FINISHING
            self._in_thread(self._make_durable, self._become_finished)

    def _make_durable(self) -> None:
        for engine in self.engines.values():
            engine.flush()
        self._tablets.sync_names()

    def _become_ready(self) -> None:
        self.step = Step.READY
        self.parent.is_ready_to_seal = True
        self.advance()

    def _become_finished(self) -> None:
        self.step = Step.FINISHED

    def _attempt(self, work: Callable[[Copier], None]) -> None:
        """Run work that reads the parent. End the copy if the work fails or the parent is gone."""
        assert self._copier is not None, "the halves are not open"
        try:
            if self.is_current:
                work(self._copier)
                return
        except (DiskFull, Fatal) as error:
            self.failure = error
            if isinstance(error, Corrupt):
                # The halves were just written, so the damaged block must be the parent's.
                self.parent.read_failed(error)
                self._host.mark_dirty(self.parent)
        self.end()
        self._on_step(self)

    def _in_thread(self, work: Callable[[], None], then: Callable[[], None]) -> None:
        def done(_result: None, error: BaseException | None) -> None:
            if self.step is Step.ENDED or self._host.is_stopped:
                return
            if error is not None and not isinstance(error, DiskFull | Fatal | OSError):
                raise error
            self.failure = error
            if error is None and self.is_current:
                then()
            else:
                self.end()
            self._on_step(self)

        self._host.runtime.in_thread(work, done, thread=THREAD)

    def end(self) -> None:
        """Stop copying, and remove the halves that the caller has not taken out of `engines`."""
        if self.step is Step.ENDED:
            return
        # Find the children's tablets (halves) that no replica has taken over. While they are still being
        # opened, that is both of them.
        unused = self.halves if self.step is Step.OPENING else tuple(self.engines)
        self.step = Step.ENDED
        self.parent.is_ready_to_seal = False
        if self._copier is not None:
            self._copier.stop()

        def remove() -> None:
            self.close()
            for half in unused:
                self._tablets.discard(half.directory)

        done = warn_on_error(log, f"shard={self.parent.shard} its copy could not be removed")
        if unused:
            self._host.runtime.in_thread(remove, done, thread=THREAD)

    def close(self) -> None:
        while self.engines:
            self.engines.popitem()[1].close()
