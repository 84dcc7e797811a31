"""Keeps a client's write of a key behind two things that its caller began earlier, but no longer waits for.

One is a watch of the asyncio client that has not begun yet, and would miss the write.

The other is a write that was *given up*: it was cancelled, or its outcome is unknown. Its request may still
arrive, and must not undo the later write. A shard refuses it once it has seen a higher `KV-Acked-Below` in
the same session. So the later write takes that session, and waits until all lower numbers are finished.
"""

from collections.abc import Callable, Sequence
from typing import NamedTuple

from kvstore.client.transport.session import Session, Ticket

GIVEN_UP_KEYS_MAX = 4096
OVERDUE_S_MAX = 5.0
"""How long past its deadline a write still holds later ones back. It has ended by then, unless an
interruption has lost its number, which must not block a key for ever."""
GIVEN_UP = "an earlier write of the key may still arrive"


class Written(NamedTuple):
    """What a write may change."""

    keys: Sequence[bytes] = ()
    prefix: bytes | None = None
    """Also all keys that begin with this."""


class Hold(NamedTuple):
    reason: str
    covers: Callable[[Written], bool]
    until: float


class GivenUp(NamedTuple):
    until: float
    session: Session
    sequence: int

    @property
    def is_acked(self) -> bool:
        return self.session.acked_below > self.sequence


class WriteOrder:
    def __init__(self) -> None:
        self.holds: dict[object, Hold] = {}
        """Each makes writes wait until its owner removes it."""
        self.given_up: dict[bytes, GivenUp] = {}
        """The latest given-up write of each key, until a later write has been answered."""

    def __bool__(self) -> bool:
        """Whether any write needs to ask."""
        return bool(self.holds or self.given_up)

    def obstacle(self, written: Written, now: float) -> str | None:
        """Return why the write must wait, or None."""
        for hold in list(self.holds.values()):
            if now < hold.until and hold.covers(written):
                return hold.reason
        earlier = filter(None, map(self.given_up.get, written.keys))
        return GIVEN_UP if any(now < each.until and not each.is_acked for each in earlier) else None

    def give_up(self, written: Written, ticket: Ticket) -> None:
        entry = GivenUp(ticket.owner.deadline + OVERDUE_S_MAX, ticket.owner, ticket.sequence)
        for key in written.keys:
            known = self.given_up.pop(key, entry)
            is_later = known.session is entry.session and known.sequence > entry.sequence
            self.given_up[key] = known if is_later else entry
        while len(self.given_up) > GIVEN_UP_KEYS_MAX:
            del self.given_up[next(iter(self.given_up))]

    def latest(self, written: Written) -> GivenUp | None:
        """Return the given-up write whose session this one must take."""
        earlier = filter(None, map(self.given_up.get, written.keys))
        return max(earlier, key=lambda each: (each.until, each.sequence), default=None)

    def forget(self, written: Written, followed: GivenUp) -> None:
        """The write has been answered. It has acknowledged `followed`, and the lower numbers with it."""
        for key in written.keys:
            known = self.given_up.get(key)
            if known and known.session is followed.session and known.sequence <= followed.sequence:
                del self.given_up[key]
