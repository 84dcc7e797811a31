"""Decides which rows of a cut share a revision at the standby, so that no revision shows half a transaction.

etcd's keys come from one shard with all their changes, and their clients sort them by revision. So each of
the source's revisions becomes one revision. The other keys come from any shards, and only with their state at
the cut. So all of them share one revision.
"""

from collections.abc import Iterable, Sequence
from itertools import groupby

from kvstore.reserved import ETCD_KEYS
from kvstore.store.standby.ops import KeyRow, Row


def grouped(rows: Sequence[KeyRow]) -> list[Iterable[KeyRow]]:
    """Groups the rows by the revision that they will share at the standby. A revision can change a key only
    once, so each group keeps only the last row of each key."""
    of_etcd = groupby((row for row in rows if row.key.startswith(ETCD_KEYS)), _etcd_revision)
    others = [row for row in rows if not row.key.startswith(ETCD_KEYS)]
    return [_last_of_each_key(others), *(_last_of_each_key(group) for _, group in of_etcd)]


def whole_count(rows: Sequence[Row]) -> int:
    """Returns how many rows of a full page to apply now. The page's last etcd revision may continue on the
    next page, so its rows are left for the next op. But if the page also begins with that revision, all rows
    are applied, or there would be no progress."""
    revisions = [_etcd_revision(row) for row in rows]
    last = next(filter(None, reversed(revisions)), 0)
    return (last and revisions.index(last)) or len(rows)


def _etcd_revision(row: Row) -> int:
    return row.numbers[0] if isinstance(row, KeyRow) and row.numbers else 0


def _last_of_each_key(rows: Iterable[KeyRow]) -> Iterable[KeyRow]:
    return {row.key: row for row in rows}.values()
