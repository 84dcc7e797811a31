"""Reads keys so that they show the same state as a transaction's earlier reads, in the cheapest way that the
cluster offers."""

from collections.abc import Callable, Collection, Iterable, Mapping, Sequence
from functools import partial
from typing import NamedTuple, Protocol

from kvstore.client import op
from kvstore.client.batch import ShardBatch
from kvstore.client.compares import Compare
from kvstore.client.item import Item
from kvstore.client.transactions import Verdict, attempt
from kvstore.client.transport.plan import ApiCall, Plan
from kvstore.client.turn import Turn
from kvstore.errors import KvError, TooLarge
from kvstore.placement import turn_key

type Items = Mapping[bytes, Item | None]


class Execute(Protocol):
    """Makes a call within the transaction's deadline."""

    def __call__[T](self, call: ApiCall[T]) -> Plan[T]: ...


class Earlier(NamedTuple):
    """What a transaction has read so far."""

    reads: Items
    conditions: Collection[Compare] = ()


class Changed(NamedTuple):
    """The earlier reads no longer hold."""

    keys: Sequence[bytes] = ()
    """As in `Verdict.failed`."""


class StateReader:
    """Serves one transaction, one read at a time."""

    def __init__(self, execute: Execute, now: Callable[[], float]) -> None:
        self._execute = execute
        self._now = now
        self._as_of: object = None

    def read(
        self,
        keys: list[bytes],
        earlier: Earlier,
        turn: Turn | None,
        new: Sequence[Compare] = (),
        *,
        is_logged: bool,
    ) -> Plan[Items | Changed]:
        """With `turn`, wait for it first. The `new` conditions must hold in that state too. `is_logged` says
        that reads by transactions take locks."""
        reads, conditions = earlier.reads, [*earlier.conditions, *new]
        # An absent key may have come and gone between two plain gets.
        may_get = not reads or (is_logged and None not in reads.values())
        if len(keys) == 1 and may_get and not (turn or conditions):
            self._as_of, items = None, (yield from self._getting(keys))
            # What is the same before and after this get was so at its moment too.
            return items if (yield from self._getting(reads)) == reads else Changed()
        gets = [op.get(key) for key in keys]
        whole = partial(attempt, reads, gets, conditions)
        try:
            if turn:
                verdict = yield from self._in_turn(turn, whole)
            else:
                verdict = (yield from self._as_before(gets, earlier, new)) or (
                    yield from self._execute(whole())
                )
            items = dict(zip(keys, verdict.done.results, strict=False))
        except TooLarge as error:
            if error.fields.get("limit") != "txn_read_bytes_max":
                raise
            items = yield from self._getting(keys)
            if any(reads.get(key, item) != item for key, item in items.items()):
                return Changed()
            verdict = yield from self._execute(attempt({**reads, **items}, (), conditions))
        if not verdict.done:
            return Changed(verdict.failed)
        if verdict.lacks_ttls:
            without, items = items, (yield from self._getting(keys))
            if items != without:
                return Changed()
        self._as_of = verdict.as_of
        return items

    def _as_before(
        self, gets: list[op.Operation[Item | None]], earlier: Earlier, new: Sequence[Compare]
    ) -> Plan[Verdict | None]:
        """Read at the moment of the earlier reads, if possible. Else n reads send n * n / 2 compares."""
        read_count = len(earlier.reads) + len(earlier.conditions)
        if not read_count or self._as_of is None:
            return None
        verdict = yield from self._execute(attempt({}, gets, new, as_of=self._as_of, read_count=read_count))
        return verdict._replace(as_of=self._as_of) if verdict.done else None

    def _in_turn(self, turn: Turn, request: Callable[..., ApiCall[Verdict]]) -> Plan[Verdict]:
        if turn.asked and turn_key(turn.asked) != turn_key(turn.wanted):
            yield from self._execute(attempt({}, (), turn=turn.give_back()))  # Another node keeps that one.
        while True:
            verdict = yield from self._execute(request(turn=turn.asking(self._now())))
            if verdict.turn != "waiting":
                turn.on_answer(is_held=verdict.turn == "held", has_waited=verdict.has_waited, now=self._now())
                return verdict

    def _getting(self, keys: Iterable[bytes]) -> Plan[dict[bytes, Item | None]]:
        """Read by plain gets. One that fails in the batch, as when the answer is full, is sent alone."""
        gets, items = [op.get(key) for key in keys], {}
        if len(gets) > 1:
            outcomes = yield from self._execute(ShardBatch(gets, is_routed=False).call())
            found = zip(gets, outcomes, strict=True)
            items = {get.key: outcome for get, outcome in found if not isinstance(outcome, KvError)}
        for get in gets:
            if get.key not in items:
                items[get.key] = yield from self._execute(get.as_call())
        return items
