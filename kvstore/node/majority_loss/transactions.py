"""What becomes of transactions over several shards when some of the shards have lost what they had committed.

All shards are looked at. Where one has carried a transaction out, whoever has it prepared carries it out too;
else it is decided as its coordinator would have, and what is not prepared everywhere is dropped for good.

A shard that knows nothing of a transaction that another has carried out has either lost it, or has forgotten
it, as all do some time after the end. The copy's clock tells which: a shard prepares a transaction up to its
not-after only. A copy that came further had it, so it must have seen the end. One that did not come so far
has lost its part, and the transaction is *torn*: nobody has the other part any more.

Pure functions.
"""

from __future__ import annotations

from collections.abc import Iterator, Mapping, Sequence
from typing import Any, NamedTuple

from kvstore.store.txn.apply import COMMITTED, NO, YES, decision_of
from kvstore.store.txn.ops import Ask, Decide
from kvstore.types import ShardId


class Known(NamedTuple):
    """What a shard says of a transaction, see `store.recovery.transactions_of`."""

    state: int
    participants: Sequence[tuple[int, int]] = ()
    detail: Any = None


class Ledger(NamedTuple):
    """One shard, as far as transactions go."""

    clock_ms: int
    """How far it came; of a shard that was recovered, how far the copy came."""
    is_recovered: bool
    known: dict[bytes, Known]


Ledgers = Mapping[ShardId, Ledger]


class Torn(NamedTuple):
    txid: bytes
    done: dict[ShardId, int]
    """Shards that have carried it out, each with the revision; 0: that is only likely."""
    lost: list[ShardId]
    """Shards that lack their part."""


class Settlement(NamedTuple):
    ops: dict[ShardId, list[Decide | Ask]]
    """For the recovered shards. The others find out by themselves."""
    torn: list[Torn]


class _Transaction:
    """One transaction as all its shards know it."""

    def __init__(self, txid: bytes, not_after_ms: Mapping[ShardId, int], ledgers: Ledgers) -> None:
        self.txid = txid
        self.not_after_ms = not_after_ms
        self.ledgers = ledgers
        self.known = {shard: ledgers[shard].known.get(txid) for shard in not_after_ms}

    def in_state(self, state: int) -> list[ShardId]:
        return [shard for shard, each in self.known.items() if each is not None and each.state == state]

    def absent(self, *, is_past: bool) -> list[ShardId]:
        """Shards that know nothing of it, by whether they are past its not-after."""
        return [
            shard
            for shard, each in self.known.items()
            if each is None and (self.ledgers[shard].clock_ms > self.not_after_ms[shard]) == is_past
        ]

    def refusal(self, shard: ShardId) -> Ask:
        return Ask(self.txid, self.not_after_ms[shard], True)


def questions(ledgers: Ledgers) -> Iterator[tuple[ShardId, Ask]]:
    """Shards that go on all the time may still prepare what a recovered one is about to drop: have them say
    no for good, and enter in their ledgers what they answer."""
    for each in _reaching_into_recovered(ledgers):
        if each.in_state(YES) and not each.in_state(COMMITTED):
            for shard in each.absent(is_past=False):
                if not ledgers[shard].is_recovered:
                    yield shard, each.refusal(shard)


def settle(ledgers: Ledgers) -> Settlement:
    """`ledgers` are those of all shards. The recovered ones must not change meanwhile."""
    found = Settlement({}, [])
    for each in _reaching_into_recovered(ledgers):
        prepared = [shard for shard in each.in_state(YES) if ledgers[shard].is_recovered]
        decision = _decide(each, found.torn)
        for shard in prepared:
            found.ops.setdefault(shard, []).append(decision)
        if prepared and not decision.commit:
            # Its coordinator may live, and send what it has not sent yet.
            for shard in each.absent(is_past=False):
                if ledgers[shard].is_recovered:
                    found.ops.setdefault(shard, []).append(each.refusal(shard))
    return found


def _reaching_into_recovered(ledgers: Ledgers) -> Iterator[_Transaction]:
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
        # A no beside a commit was said after the loss.
        lost = sorted((*each.absent(is_past=False), *each.in_state(NO)))
        if lost:
            torn.append(Torn(each.txid, {shard: revision for shard, (_, revision) in done.items()}, lost))
        branch, _revision = next(iter(done.values()))
        return Decide(each.txid, True, branch)
    prepared = each.in_state(YES)
    if len(prepared) == len(each.known):
        decision = decision_of([known.detail for known in each.known.values() if known is not None])
        return Decide(each.txid, decision.commits, decision.branch)
    # Whoever is past it may have carried it out, and forgotten it since.
    forgotten = each.absent(is_past=True)
    if prepared and forgotten and not each.in_state(NO):
        torn.append(Torn(each.txid, dict.fromkeys(forgotten, 0), prepared))
    return Decide(each.txid, False, False)
