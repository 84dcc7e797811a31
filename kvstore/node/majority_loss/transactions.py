"""Pure functions that decide transactions across shards after some of the shards have lost committed entries.

If any shard has committed a transaction, all shards that have it prepared commit too. If all have it
prepared, the votes decide. Otherwise it is aborted.

Suppose one shard has committed a transaction and another has no record of it. The second shard either lost
the record, or finished the transaction and deleted the record. The clock of its surviving replica shows
which, because each shard must prepare before a deadline in its own clock, `not_after`. If the clock is past
`not_after`, the replica had the prepare, so it must have finished the transaction. If the clock is earlier,
the shard has lost its part for good, and the transaction is *torn*.
"""

from collections.abc import Iterator, Mapping, Sequence
from typing import Any, NamedTuple

from kvstore.store.txn.apply import COMMITTED, NO, YES, decision_of
from kvstore.store.txn.ops import Ask, Decide
from kvstore.types import ShardId


class Known(NamedTuple):
    """A shard's record of a transaction: a `TxnRow` without the id."""

    state: int
    participants: Sequence[tuple[int, int]] = ()
    detail: Any = None


class TxnLedger(NamedTuple):
    """The transactions that one shard knows."""

    clock_ms: int
    """The shard's clock or, if the shard was recovered, the clock that its surviving replica had reached."""
    is_recovered: bool
    known: dict[bytes, Known]


type TxnLedgers = Mapping[ShardId, TxnLedger]


class Torn(NamedTuple):
    txid: bytes
    done: dict[ShardId, int]
    """The shards that have committed, each with the revision. 0 means that the commit is only probable."""
    lost: list[ShardId]
    """The shards that lack their part."""


class Settlement(NamedTuple):
    ops: dict[ShardId, list[Decide | Ask]]
    """Ops for the recovered shards. The other shards finish their transactions as usual
    (`txn/resolver.py`)."""
    torn: list[Torn]


class _Transaction:
    """One transaction, as recorded in each of its shards."""

    def __init__(self, txid: bytes, not_after_ms: Mapping[ShardId, int], ledgers: TxnLedgers) -> None:
        self.txid = txid
        self.not_after_ms = not_after_ms
        self.ledgers = ledgers
        self.known = {shard: ledgers[shard].known.get(txid) for shard in not_after_ms}

    def in_state(self, state: int) -> list[ShardId]:
        return [shard for shard, each in self.known.items() if each is not None and each.state == state]

    def absent(self, *, is_past: bool) -> list[ShardId]:
        """The shards that have no record of the transaction. `is_past` selects those whose clock has passed
        their `not_after`, or else those that could still prepare."""
        return [
            shard
            for shard, each in self.known.items()
            if each is None and (self.ledgers[shard].clock_ms > self.not_after_ms[shard]) == is_past
        ]

    def refusal(self, shard: ShardId) -> Ask:
        return Ask(self.txid, self.not_after_ms[shard], True)


def questions(ledgers: TxnLedgers) -> Iterator[tuple[ShardId, Ask]]:
    """Yields ops that make a healthy shard vote no unless it has voted already. They are needed where a
    recovered shard is about to abort a transaction that the healthy shard could still prepare. The caller
    must send them and enter the answers in the ledgers before `settle`."""
    for each in _reaching_into_recovered(ledgers):
        if each.in_state(YES) and not each.in_state(COMMITTED):
            for shard in each.absent(is_past=False):
                if not ledgers[shard].is_recovered:
                    yield shard, each.refusal(shard)


def settle(ledgers: TxnLedgers) -> Settlement:
    """Decides every transaction that involves a recovered shard. `ledgers` must cover all shards and every
    participant that they name, and the recovered shards must not change meanwhile."""
    found = Settlement({}, [])
    for each in _reaching_into_recovered(ledgers):
        prepared = [shard for shard in each.in_state(YES) if ledgers[shard].is_recovered]
        decision = _decide(each, found.torn)
        for shard in prepared:
            found.ops.setdefault(shard, []).append(decision)
        if prepared and not decision.commit:
            # The coordinator may be alive and still send a prepare, so force a no.
            for shard in each.absent(is_past=False):
                if ledgers[shard].is_recovered:
                    found.ops.setdefault(shard, []).append(each.refusal(shard))
    return found


def _reaching_into_recovered(ledgers: TxnLedgers) -> Iterator[_Transaction]:
    seen = set()
    for shard in sorted(ledgers):
        for txid, known in ledgers[shard].known.items():
            if txid not in seen and known.participants:
                seen.add(txid)
                not_after_ms = {ShardId(number): limit for number, limit in known.participants}
                if any(ledgers[each].is_recovered for each in not_after_ms):
                    yield _Transaction(txid, not_after_ms, ledgers)


def _decide(each: _Transaction, torn: list[Torn]) -> Decide:
    done = {shard: each.ledgers[shard].known[each.txid].detail for shard in each.in_state(COMMITTED)}
    if done:
        # Another shard has committed, so all voted yes. A shard that now says no has lost its yes vote.
        lost = sorted((*each.absent(is_past=False), *each.in_state(NO)))
        if lost:
            torn.append(Torn(each.txid, {shard: revision for shard, (_, revision) in done.items()}, lost))
        branch, _revision = next(iter(done.values()))
        return Decide(each.txid, True, branch)
    prepared = each.in_state(YES)
    if len(prepared) == len(each.known):
        decision = decision_of([known.detail for known in each.known.values() if known is not None])
        return Decide(each.txid, decision.commits, decision.branch)
    # A shard that is past `not_after` may have committed the transaction and deleted its record.
    forgotten = each.absent(is_past=True)
    if prepared and forgotten and not each.in_state(NO):
        torn.append(Torn(each.txid, dict.fromkeys(forgotten, 0), prepared))
    return Decide(each.txid, False, False)
