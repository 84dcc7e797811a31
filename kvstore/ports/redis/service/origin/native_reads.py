"""Reads several keys of database 16 as one transaction, so that MGET and EXISTS never show a part of one."""

from collections.abc import Collection, Mapping, Sequence

from kvstore.errors import OutcomeUnknown, ReadTimeout
from kvstore.reserved import PROTECTED
from kvstore.service.context import Context
from kvstore.service.guard import Guard
from kvstore.service.keys.key_ops import Get
from kvstore.service.keys.txn import TxnOutcome, Txns
from kvstore.store.kv.ops import Item
from kvstore.store.txn.ops import OPERATORS, REVISION, Compare


class NativeReads:
    """The reads raise ReadOnly on a site that refuses transactions, and TooLarge beyond their limits."""

    def __init__(self, guard: Guard, txns: Txns) -> None:
        self._guard = guard
        self._txns = txns

    def check_count(self, keys: Collection[bytes]) -> None:
        self._guard.check_count("the command", "txn_ops_max", len(keys), "keys of several hash tags")

    async def values(self, context: Context, keys: Collection[bytes]) -> dict[bytes, bytes | None]:
        """Returns the value of each key, or None if it is absent."""
        distinct = dict.fromkeys(keys)
        self.check_count(distinct)
        done = await self._run(context, [], [Get(key) for key in distinct])
        return {
            key: item.value if isinstance(item, Item) and not _has_expired(key, item, done) else None
            for key, item in zip(distinct, done.outcomes, strict=True)
        }

    async def confirmed(self, context: Context, exists: Mapping[bytes, bool]) -> Mapping[bytes, bool]:
        """Returns which keys exist. If `exists` is right about all of them, no value is read."""
        compares = [Compare(key, REVISION, OPERATORS["gt" if exists[key] else "eq"], 0) for key in exists]
        if (await self._run(context, compares, [])).succeeded:
            return exists
        return {key: value is not None for key, value in (await self.values(context, exists)).items()}

    async def _run(self, context: Context, compares: Sequence[Compare], gets: Sequence[Get]) -> TxnOutcome:
        try:
            done = await self._txns.run(context, compares, gets, [])
        except OutcomeUnknown as error:
            # A read has no effect that could be in doubt.
            raise ReadTimeout("not every shard of the keys has answered in time") from error
        done.held.hold(0)  # The connection counts the encoded reply.
        return done


def _has_expired(key: bytes, item: Item, done: TxnOutcome) -> bool:
    """As in `NativeDatabase.find`, a key is absent from its deadline on, also before it is removed."""
    is_due = item.deadline_ms is not None and item.deadline_ms <= done.clock_of(key)
    return is_due and not key.startswith(PROTECTED)
