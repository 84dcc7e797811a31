"""The queries of the change stream that need the replica's journal."""

from __future__ import annotations

from itertools import islice
from typing import Any, Final

from kvstore.store.engine.interface import Engine
from kvstore.store.format import keys
from kvstore.store.format.records import Meta
from kvstore.store.journal import Journal
from kvstore.store.kv.attachments import LeaseRecord
from kvstore.store.ops import Packed
from kvstore.store.queries import A, Query, Unsigned, since_level
from kvstore.store.results import Fields
from kvstore.store.txn.intents import Intents

PAGE_LEASES: Final = 500


class JournalQuery(Query[A], frozen=True):
    READS_KEYS = True

    def answer_with(self, engine: Engine, meta: Meta, journal: Journal, intents: Intents) -> Packed:
        raise NotImplementedError


class CommitsAnswer(Fields):
    revision: int
    applied: int
    leases_changed_at: int
    txids: list[bytes]
    """Without `after`, the transactions that are committed here, and perhaps not everywhere. With it, those
    that are prepared here."""
    commits: list[Any] | None
    """Each is a `journal.Commit`. None without `after`, or if the replica has forgotten some."""


@since_level(3)
class Commits(JournalQuery[CommitsAnswer], frozen=True, tag="commits"):
    """Tells of the transactions across shards that a cut might split (`node/backup/running_cut.py`)."""

    after: Unsigned | None

    def answer_with(self, engine: Engine, meta: Meta, journal: Journal, intents: Intents) -> Packed:
        txids = [txid for txid, each in intents.pending.items() if each.is_committed == (self.after is None)]
        commits = None if self.after is None else journal.commits_after(self.after)
        return CommitsAnswer(meta.revision, meta.applied, journal.leases_changed_at, txids, commits).as_list()


class LeaseChanges(Fields):
    applied: int
    rows: list[Packed] | None
    """As in a backup. None if the replica has forgotten some changes."""
    ended: list[bytes]
    has_more: bool


@since_level(3)
class ChangedLeases(JournalQuery[LeaseChanges], frozen=True, tag="lease_changes"):
    """Answers with the leases that have changed above the applied index `since`, as they are now. Without
    `since`, it answers with a page of all leases, from the id `after` on."""

    since: Unsigned | None
    after: bytes

    def answer_with(self, engine: Engine, meta: Meta, journal: Journal, intents: Intents) -> Packed:
        if self.since is None:
            page = islice(engine.scan(keys.LEASE + self.after + b"\0", keys.LEASE_END), PAGE_LEASES)
            lease_ids = [key[len(keys.LEASE) :] for key, _ in page]
        elif (changed := journal.leases_after(self.since)) is None:
            return LeaseChanges(meta.applied, None, [], False).as_list()
        else:
            lease_ids = changed
        records = engine.get_many([keys.LEASE + each for each in lease_ids])
        owners = engine.get_many([keys.LEASE_OWNER + each for each in lease_ids])
        rows: list[Packed] = []
        ended = []
        for lease_id, record, owner in zip(lease_ids, records, owners, strict=True):
            if record is None:
                ended.append(lease_id)
            else:
                rows.append([lease_id, LeaseRecord.unpack(record).ttl_ms, *([owner] if owner else [])])
        has_more = self.since is None and len(rows) == PAGE_LEASES
        return LeaseChanges(meta.applied, rows, ended, has_more).as_list()
