"""Ops of transactions. What they do is in `transactions`.

A branch holds puts, deletes and incrs without conditions of their own, and gets; it writes no key twice.
"""

from __future__ import annotations

from typing import Annotated, Any, Final, NamedTuple

from msgspec import Meta
from msgspec.structs import astuple

from kvstore.store.identity import TxnIdentity, check_identity
from kvstore.store.kv.ops import DELETE, INCR, PUT, Delete, Incr, Put
from kvstore.store.ops import INT64_MAX, Count, Key, Op, Packed, Shape, checked_among
from kvstore.store.results import Fields, Ok, Result, RevisionResult

TXN: Final = 16
PREPARE: Final = 17
DECIDE: Final = 18
ASK: Final = 19
FINISH: Final = 20
PAUSE: Final = 21

GET: Final = 0
"""A read; only inside a transaction."""

REVISION: Final = 0
VERSION: Final = 1
CREATE_REVISION: Final = 2
VALUE: Final = 3
LEASE: Final = 4
FIELDS: Final = {
    "revision": REVISION,
    "version": VERSION,
    "create_revision": CREATE_REVISION,
    "value": VALUE,
    "lease": LEASE,
}
OPERATORS: Final = {"eq": 0, "ne": 1, "lt": 2, "le": 3, "gt": 4, "ge": 5}

AHEAD_MS_MAX: Final = 60_000
"""How far ahead of the shard clock a not-after may lie: as long as that a refusal must be remembered."""

PAUSE_MS_MAX: Final = 10_000

_CONDITIONS: Final = frozenset(("if_revision", "if_absent", "if_present"))

Txid = Annotated[bytes, Meta(min_length=1, max_length=64)]
Participant = tuple[Count, Count]
"""A shard, and the transaction's not-after in its clock."""


class Compare(NamedTuple):
    key: Key
    field: Annotated[int, Meta(ge=0, le=max(FIELDS.values()))]
    operator: Annotated[int, Meta(ge=0, le=max(OPERATORS.values()))]
    operand: Any
    """Bytes for a value, bytes or None for a lease, else a number."""


Parts = tuple[list[Compare], list[Op], list[Op]]
"""Compares, then-ops and else-ops of one shard."""


class GetResult(Ok):
    item: Packed | None
    """The `Item`, or None if the key is absent."""


class Get(Shape, frozen=True, tag=GET):
    key: Key


class TxnResult(RevisionResult):
    results: list[Result]
    """One for each op of the branch that ran."""
    succeeded: bool
    """The compares held, so the then-branch ran."""


class Txn(Shape, frozen=True, tag=TXN):
    """A transaction over keys of one shard."""

    compares: list[Compare]
    then: list[Any]
    otherwise: list[Any]

    def fault(self) -> str | None:
        return _parts_fault(self)


class BranchFailure(Fields):
    """The first op of a branch that cannot be applied."""

    position: int
    result: Result


class Vote(Fields):
    """What a shard found when it prepared its part of a transaction."""

    compares_hold: bool
    then_failure: Packed | None
    else_failure: Packed | None

    def failure(self, branch: bool) -> BranchFailure | None:
        """Why the then-branch (True) or the else-branch cannot run in this shard, or None if it can."""
        packed = self.then_failure if branch else self.else_failure
        return None if packed is None else BranchFailure(*packed)


class TxnStatus(Ok):
    """The state of a transaction in one shard."""

    state: int
    detail: Any = None
    """The `Vote` in state YES, the `TxnResult` in states COMMITTED and EARLIER. Absent in other states."""


class Prepare(Shape, frozen=True, tag=PREPARE):
    """Lock one shard's part of a transaction and vote."""

    txid: Txid
    not_after_ms: Count
    participants: list[Participant]
    """All of them, this shard too."""
    compares: list[Compare]
    then: list[Any]
    otherwise: list[Any]
    whose: TxnIdentity | None
    waits: bool
    """Where another transaction holds a key, answer LOCKED and leave no trace, instead of a no."""

    def fault(self) -> str | None:
        if self.whose is not None:
            session, sequence, *rest = astuple(self.whose)
            check_identity([session, sequence, 0, *rest])
        return _parts_fault(self)


class Decide(Shape, frozen=True, tag=DECIDE):
    """Carry out, or drop, what was prepared."""

    SHRINKS = True
    txid: Txid
    commit: bool
    branch: bool
    """Whether the compares of all shards held."""


class Ask(Shape, frozen=True, tag=ASK):
    """What became of the transaction in this shard."""

    SHRINKS = True
    txid: Txid
    not_after_ms: Count
    force: bool
    """Where it is unknown it is refused for good."""


class Finish(Shape, frozen=True, tag=FINISH):
    """All participants of these committed transactions have carried them out."""

    SHRINKS = True
    txids: list[Txid]


class PauseResult(Ok):
    is_in_force: bool
    """The shard is paused by this `pause_id`."""
    revision: int
    prepared_count: int


class Pause(Shape, frozen=True, tag=PAUSE):
    """Let no transaction over several shards begin here for so long, for a backup. 0 ends the pause."""

    SHRINKS = True
    pause_id: Txid
    length_ms: Annotated[int, Meta(ge=0, le=PAUSE_MS_MAX)]


BranchOp = Get | Put | Delete | Incr
_BRANCH: Final[dict[int, type[BranchOp]]] = {GET: Get, PUT: Put, DELETE: Delete, INCR: Incr}


def branch_op(op: Packed) -> BranchOp:
    return _BRANCH[op[0]](*op[1:])


def transaction_of(op: Packed) -> Txn | Prepare | None:
    """The op, if it has compares and branches."""
    if op[0] == TXN:
        return Txn(*op[1:])
    return Prepare(*op[1:]) if op[0] == PREPARE else None


def _parts_fault(parts: Txn | Prepare) -> str | None:
    faults = map(_compare_fault, parts.compares)
    return next(filter(None, faults), None) or _branch_fault(parts.then) or _branch_fault(parts.otherwise)


def _compare_fault(compare: Compare) -> str | None:
    operand = compare.operand
    if compare.field == LEASE:
        fits = operand is None or isinstance(operand, bytes)
    elif compare.field == VALUE:
        fits = isinstance(operand, bytes)
    else:
        fits = type(operand) is int and 0 <= operand <= INT64_MAX
    return None if fits else "a compare's operand has the wrong type"


def _branch_fault(ops: list[Any]) -> str | None:
    written = set()
    for op in ops:
        found = checked_among(op, _BRANCH)
        if found is None:
            return "a branch holds gets, puts, deletes and incrs"
        if isinstance(found, Get):
            continue
        if isinstance(found, Put | Delete) and not _CONDITIONS.isdisjoint(found.options or ()):
            return "ops of a branch have no conditions"
        if found.key in written:
            return "a branch writes a key twice"
        written.add(found.key)
    return None
