"""Planted bugs, enabled by KVSTORE_MUTANT in a node that has this directory on its PYTHONPATH.

A clean chaos run is meaningful only if the same run finds these bugs. Python imports `sitecustomize` at
startup; without the variable, this module does nothing.
"""

import os
from collections.abc import Callable
from typing import Any


def replace(owner: Any, name: str, planted: Callable[..., Any]) -> None:
    """Patch an attribute. Raises AttributeError if it no longer exists, so that no bug is silently lost."""
    getattr(owner, name)
    setattr(owner, name, planted)


def reads_without_quorum() -> None:
    """A leader serves reads at its commit index without confirming its leadership (thesis 6.4). It also does
    not step down without a quorum, because that would hide the bug most of the time."""
    from kvstore.raft import leader
    from kvstore.raft.core import Core

    def read(core: Any, context: int) -> None:
        if core.is_leader:
            core.reads_ready.append((context, core.commit))
            core.flush_wanted = True
        else:
            core.reads_lost.append(context)

    replace(leader, "_check_quorum", lambda core: True)
    replace(Core, "read", read)


def reads_anywhere() -> None:
    """A follower serves a linearizable read from its own state, without asking the leader."""
    from kvstore.node.replication.routing.router import Router

    then: Any = Router.read_then

    def read_then(self: Any, shard: Any, query: Any, consistency: str, *others: Any, **named: Any) -> None:
        then(self, shard, query, "stale", *others, **named)

    replace(Router, "read_then", read_then)


def elects_anyone() -> None:
    """A vote is granted to a candidate whose log lacks committed entries (Raft 5.4.1)."""
    from kvstore.raft.log import RaftLog

    def is_up_to_date(self: Any, last_index: int, last_term: int) -> bool:
        return True

    replace(RaftLog, "is_up_to_date", is_up_to_date)


def acknowledged_by_one() -> None:
    """A leader commits the entries on its own disk without waiting for a quorum (Raft 5.3)."""
    from kvstore.raft import leader

    def advance_commit(core: Any) -> None:
        index, commit = core.own_progress.match, core.commit
        if index <= commit or index < core.term_start:
            return
        for entry in core.log.between(commit, index):
            core.uncommitted_bytes -= len(entry.payload)
        core.commit_to(index)
        core.settled_round = core.round
        core.flush_wanted = True

    replace(leader, "advance_commit", advance_commit)


def retries_run_again() -> None:
    """A repeated write is executed again instead of being answered from its record."""
    from kvstore.store import apply, results

    def resume(batch: Any, session: Any, identity: Any, ops: list[Any], earlier: Any) -> Any:
        return results.CommandResult(False, (yield from apply.apply_ops(batch, ops)))

    replace(apply, "_resume", resume)


def entries_survive_the_term() -> None:
    """Cache entries from a leader's earlier term are served again when it is re-elected."""
    from kvstore.extensions.caches import pools

    term_prefix = pools.term_prefix

    async def keep(self: Any, *_: Any) -> None:
        return None

    replace(pools, "term_prefix", lambda shard, _: term_prefix(shard, 0))
    replace(pools.Pools, "_remove", keep)


def syncs_do_nothing() -> None:
    """Syncs do nothing, so acknowledged writes are only in the page cache."""

    def sync(fd: Any) -> None:
        return None

    os.fsync = os.fdatasync = sync


def acknowledged_before_sync() -> None:
    """Acknowledged writes are synced up to two seconds late."""
    import time

    sync, last_s = os.fdatasync, [0.0]

    def sync_later(fd: Any) -> None:
        if time.monotonic() > last_s[0] + 2:
            last_s[0] = time.monotonic()
            sync(fd)

    os.fdatasync = sync_later


def states_differ() -> None:
    """Each node writes its process id into a record that no client reads."""
    from kvstore.store.write_batch import WriteBatch

    finish_entry = WriteBatch.finish_entry

    def finish_with_pid(batch: Any, index: int, term: int) -> Any:
        batch.writes[b"~pid"] = b"%d" % os.getpid()
        return finish_entry(batch, index, term)

    replace(WriteBatch, "finish_entry", finish_with_pid)


def etcd_watches_begin_late() -> None:
    """A watch of the etcd port skips its start revision."""
    from kvstore.ports.etcd.service.watches import Watch

    begin = Watch.begin

    def begin_late(watch: Any, backend: Any, revision: int, newest: int) -> None:
        begin(watch, backend, revision + 1, newest)

    replace(Watch, "begin", begin_late)


def holds_do_not_exclude() -> None:
    """An item of a work queue can be taken again while it is held."""
    from kvstore.store.queues.order import Due
    from kvstore.store.queues.stored import StoredQueue

    due = StoredQueue.due

    def held_first(queue: Any, count: int) -> Any:
        held = queue.first_holds(1) if queue.summary.hold_count else []
        is_early = held and queue.batch.revision % 5 == 0
        return iter([Due(held[0][1], queue.hold(held[0][1]))]) if is_early else due(queue, count)

    replace(StoredQueue, "due", held_first)


def slots_are_not_compared() -> None:
    """A schedule's job is put although another worker has put it meanwhile."""
    from kvstore.service.coordination import schedules
    from kvstore.store.txn.ops import OPERATORS, REVISION, Compare

    replace(schedules, "Compare", lambda key, *_: Compare(key, REVISION, OPERATORS["ge"], 0))


def refused_writes_are_sent() -> None:
    """A write that a leader's queue has refused is logged all the same."""
    from kvstore.node.flow.write_queue import WriteQueues

    refuse = WriteQueues._refuse

    def refuse_and_log(self: Any, call: Any, error: Any) -> None:
        refuse(self, call, error)
        self._host.propose(self._host.replicas[call.shard], call, has_waited=True)

    replace(WriteQueues, "_refuse", refuse_and_log)


def ranges_are_not_locked() -> None:
    """A prepared transaction neither locks the ranges that it has counted, nor is held up by inserts."""
    from kvstore.store.txn.intents import Intents

    replace(Intents, "_lock_spans", lambda self, txid, spans: None)
    replace(Intents, "is_written_within", lambda self, spans: False)


MUTANTS: dict[str, Callable[[], None]] = {
    "reads-without-quorum": reads_without_quorum,
    "reads-anywhere": reads_anywhere,
    "elects-anyone": elects_anyone,
    "acknowledged-by-one": acknowledged_by_one,
    "retries-run-again": retries_run_again,
    "acknowledged-before-sync": acknowledged_before_sync,
    "entries-survive-the-term": entries_survive_the_term,
    "etcd-watches-begin-late": etcd_watches_begin_late,
    "holds-do-not-exclude": holds_do_not_exclude,
    "slots-are-not-compared": slots_are_not_compared,
    "refused-writes-are-sent": refused_writes_are_sent,
    "ranges-are-not-locked": ranges_are_not_locked,
    "states-differ": states_differ,
    "syncs-do-nothing": syncs_do_nothing,
}

if name := os.environ.get("KVSTORE_MUTANT"):
    MUTANTS[name]()
