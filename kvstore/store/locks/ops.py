"""Ops of locks and elections: enter a queue, leave it, renew. What they do is in `lock_queue`.

`name` is the key that shows the holder, `_locks/NAME` or `_elections/NAME`. `claim` is chosen by the node
that takes the request and is the same for all repetitions of that request; it is also the token by which
its holder renews and releases. An *attempt* is one arrival of the request at one node; `attempt` is a
random number. All three ops may be applied any number of times, late or out of order.
"""

from __future__ import annotations

from typing import TYPE_CHECKING, Annotated, Final

from msgspec import Meta

from kvstore.store.ops import BaseOp, Count, Runs, Spec
from kvstore.store.results import Fields, Ok

if TYPE_CHECKING:
    from kvstore.store.txn.intents import Intents

ENTER: Final = 24
LEAVE: Final = 25
RENEW: Final = 26

CLAIM_BYTES_MIN: Final = 16
CLAIM_BYTES_MAX: Final = 64
VALUE_BYTES_MAX: Final = 4096
TTL_MS_MIN: Final = 1_000
TTL_MS_MAX: Final = 86_400_000
WAIT_MS_MAX: Final = 590_000
"""With the 5 s that a request has beyond its wait still below the longest deadline of a request."""

Name = Annotated[bytes, Meta(min_length=1, max_length=(1 << 16) - 1)]
Claim = Annotated[bytes, Meta(min_length=CLAIM_BYTES_MIN, max_length=CLAIM_BYTES_MAX)]


class LockResult(Ok):
    holds: bool
    """The op's claim holds the lock."""
    fence: int
    """The fence of the current holder; 0 if the lock is free."""
    left_ms: int
    """Time until the claim's queue entry expires; 0 if the claim is not in the queue."""


class EnterRefused(Fields):
    """The result of an `Enter` with code REFUSED."""

    code: int
    floor_ms: int
    """The next attempt needs a `not_after_ms` above this."""


class Enter(BaseOp, frozen=True, tag=ENTER):
    """Take the name, or a place in its queue if `wait_ms` is not 0."""

    SPEC = Spec(level=0, result=LockResult)
    name: Name
    claim: Claim
    attempt: Count
    ttl_ms: Annotated[int, Meta(ge=TTL_MS_MIN, le=TTL_MS_MAX)]
    wait_ms: Annotated[int, Meta(ge=0, le=WAIT_MS_MAX)]
    not_after_ms: Count
    """It is refused when the shard clock has passed this."""
    value: Annotated[bytes, Meta(max_length=VALUE_BYTES_MAX)]

    def is_blocked(self, intents: Intents) -> bool:
        return self.name in intents.locks


class LeaveResult(LockResult):
    ended: bool
    """This op, or an earlier release, removed the claim from the queue."""


class Leave(BaseOp, frozen=True, tag=LEAVE):
    """See `give_up` and `release`."""

    SPEC = Spec(level=0, result=LeaveResult, runs=Runs.ALWAYS)
    name: Name
    claim: Claim
    attempt: Count
    not_after_ms: Count | None
    keeps_grant: bool

    def is_blocked(self, intents: Intents) -> bool:
        return self.name in intents.locks


class Renew(BaseOp, frozen=True, tag=RENEW):
    SPEC = Spec(level=0, result=LockResult, runs=Runs.ALWAYS)
    name: Name
    claim: Claim


def give_up(name: bytes, claim: bytes, attempt: int, *, not_after_ms: int, keeps_grant: bool) -> Leave:
    """Withdraw an attempt, and the entry if no other attempt has joined it; unless it holds the name by now
    and that is to be kept."""
    return Leave(name, claim, attempt, not_after_ms, keeps_grant)


def release(name: bytes, claim: bytes) -> Leave:
    """Give the name back, by whoever knows the claim."""
    return Leave(name, claim, 0, None, False)
