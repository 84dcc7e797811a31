"""Keeps wrong replicas, and those that a recovery or a dispute has displaced, in `DIR/aside`.

Each is a detached replica: its tablet (database) with the rest of its log applied. The node never reads them.
It only lists them in its health report; `kvctl aside` exports and drops them.
"""

import logging
from collections.abc import Callable, Iterator
from contextlib import closing, contextmanager, suppress
from itertools import chain
from typing import Final

import msgspec

from kvstore.base.runtime.protocols import Runtime
from kvstore.errors import DiskFailed, DiskFull, Fatal
from kvstore.files import Files, join
from kvstore.node.disk.tablets import Tablets
from kvstore.node.repair.quarantine import QuarantinedReplica
from kvstore.node.repair.writing import LogTail, TabletWriter, error_text, tail_of
from kvstore.node.replication.replica import Replica
from kvstore.wal import Key

log = logging.getLogger(__name__)

ASIDE: Final = "aside"
ENTRIES: Final = "entries.msgpack"
LIST_S: Final = 5.0
"""While anything is put aside, the directory is listed this often, to notice what was dropped."""
CHUNK_BYTES: Final = 1 << 20


class Aside:
    """Copies replicas into `DIR/aside`. Each method calls `then` with "" once the copy is durable, or else
    with the error. The caller must keep the replica's files until then, and may repeat the call."""

    def __init__(
        self, runtime: Runtime, files: Files, data: str, tablets: Tablets, writer: TabletWriter
    ) -> None:
        self._runtime = runtime
        self._files = files
        self._tablets = tablets
        self._writer = writer
        self._path = join(data, ASIDE)
        self.names = self._list()
        self._is_following = False

    def start(self) -> None:
        self._follow()

    def describe(self) -> str:
        names = self.names
        return f"{len(names)} in {self._path}: {', '.join(names)}" if names else ""

    def put(self, replica: Replica, then: Callable[[str], None], name: str = "") -> None:
        """Copy a replica whose tablet is open and intact."""
        tail = tail_of(replica)
        path = join(self._path, name or f"{replica.shard}-{replica.incarnation}")

        def work() -> None:
            with self._afresh(path):
                self._writer.write_out(replica.machine, tail, path)

        self._run((replica.shard, replica.incarnation), work, then)

    def put_damaged(self, key: Key, damaged: QuarantinedReplica, then: Callable[[str], None]) -> None:
        """Copy the files of a quarantined replica as they are, and apply its log. Entries that no tablet
        can apply are kept in a file, because they may be the only copy of some writes."""
        halted, tail = damaged.halted, LogTail(key, damaged.evicted, damaged.entries)
        if halted is not None:
            raft_log = halted.core.log
            released = min(raft_log.evicted_index, halted.machine.durable_applied)
            tail = tail_of(halted, max(raft_log.base_index, released))

        def work() -> None:
            if halted is not None:
                with suppress(Fatal):
                    halted.machine.flush()()
            names, is_applied = self._tablets.names_of(key), tail.first_index is None
            for name in names:
                with self._afresh(path := join(self._path, name)):
                    self._copy_files(self._tablets.path(name), path)
                    is_applied |= self._catch_up(path, tail)
            if not names and tail.first_index == 1:
                with self._afresh(path := join(self._path, f"{key[0]}-{key[1]}-log")):
                    is_applied = self._catch_up(path, tail)
            if not is_applied:
                with self._afresh(path := join(self._path, f"{key[0]}-{key[1]}-entries")):
                    self._write_entries(path, tail)

        self._run(key, work, then)

    @contextmanager
    def _afresh(self, path: str) -> Iterator[None]:
        """Clears `path` before an attempt to copy, and after one that fails. That is safe, because the
        original still exists."""
        self._files.remove_tree(path)
        try:
            yield
        except DiskFull, Fatal, OSError:
            self._files.remove_tree(path)
            raise

    def _copy_files(self, source: str, target: str) -> None:
        files = self._files
        files.mkdirs(target)
        for name in files.list(source):
            with (
                closing(files.open(join(source, name))) as old,
                closing(files.create(join(target, name))) as new,
            ):
                for offset in range(0, files.byte_count(join(source, name)), CHUNK_BYTES):
                    new.write_at(offset, old.read_at(offset, CHUNK_BYTES))
                new.datasync()
        files.sync_dir(target)

    def _catch_up(self, path: str, tail: LogTail) -> bool:
        """Applies the entries to the tablet at `path`, and returns whether that succeeded."""
        try:
            if tail.first_index is not None:
                self._writer.catch_up(path, tail)
        except DiskFull, DiskFailed:
            raise
        except Fatal as error:
            log.warning("%s is kept without the rest of its log: %s", path, error)
            return False
        return True

    def _write_entries(self, path: str, tail: LogTail) -> None:
        self._files.mkdirs(path)
        with closing(self._files.create(join(path, ENTRIES))) as file:
            offset = 0
            for packed in map(msgspec.msgpack.encode, chain.from_iterable(self._writer.read(tail))):
                file.write_at(offset, packed)
                offset += len(packed)
            file.datasync()
        self._files.sync_dir(path)

    def _run(self, key: Key, work: Callable[[], None], then: Callable[[str], None]) -> None:
        def write() -> list[str]:
            self._files.mkdirs(self._path)
            work()
            self._files.sync_dir(self._path)
            return self._list()

        def done(names: list[str] | None, error: BaseException | None) -> None:
            if names is not None:
                log.warning("shard=%d its replica here is put aside in %s", key[0], self._path)
                self.names = names
                self._follow()
            then(error_text(error))

        self._runtime.in_thread(write, done, thread="store")

    def _list(self) -> list[str]:
        try:
            return self._files.list(self._path) if self._files.exists(self._path) else []
        except OSError as error:
            return [f"(cannot be listed: {error.strerror})"]

    def _follow(self) -> None:
        def listed(names: list[str] | None, _error: BaseException | None) -> None:
            self.names, self._is_following = names or [], False
            self._follow()

        if self.names and not self._is_following:
            self._is_following = True
            self._runtime.call_later(
                LIST_S, lambda: self._runtime.in_thread(self._list, listed, thread="store")
            )
