"""Patches that remove a safety guard. Several tests use each to show that they would notice the bug."""

from collections.abc import Callable
from typing import Any

import pytest

from kvstore.node.replication.host import Host
from kvstore.node.replication.log_writer import LogWriter, SyncWaiter
from kvstore.node.replication.replica import Replica
from kvstore.raft.messages import Ready
from kvstore.store.apply import apply_ops
from kvstore.store.results import CommandResult
from kvstore.store.write_batch import WriteBatch
from kvstore.wal import Record

type Remove = Callable[[pytest.MonkeyPatch], None]


def acknowledge_before_the_sync(patch: pytest.MonkeyPatch) -> None:
    def submit(
        writer: LogWriter,
        records: list[Record],
        promises: list[SyncWaiter],
        callbacks: list[Callable[[], None]],
        *,
        is_inline: bool = False,
    ) -> None:
        writer._runtime.in_thread(lambda: writer._wal.append(records), lambda _, error: None, thread="wal")
        writer._completed(promises, callbacks)

    patch.setattr(LogWriter, "_submit", submit)


def promise_before_the_sync(patch: pytest.MonkeyPatch) -> None:
    """Send votes and acknowledgements before the sync. Only the replica's own count waits for it."""

    def persist(host: Host, replica: Replica, ready: Ready) -> None:
        host._post_raft(replica, ready.messages_after_sync)
        replica.unsynced_readies += 1
        host.log.add(host._records(replica, ready), SyncWaiter(replica, ready.number, ()))

    patch.setattr(Host, "_persist", persist)


def execute_every_time(patch: pytest.MonkeyPatch) -> None:
    """Apply retried writes again instead of deduplicating them."""

    def run(batch: WriteBatch, command: list[Any]) -> Any:
        return CommandResult(False, (yield from apply_ops(batch, command[1:])))

    patch.setattr("kvstore.store.machine.apply_once", run)
