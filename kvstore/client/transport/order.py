"""Keeps a client's write of a key behind two things that its caller began earlier, but no longer waits for.

One is a watch of the asyncio client that has not begun yet, and would miss the write.

The other is a write that was *given up*: it was cancelled, or its outcome is unknown. Its request may still
arrive, and must not undo the later write. A shard refuses it once it has seen a higher `KV-Acked-Below` in
the same session. So the later write takes that session, and waits until all lower numbers are finished.
"""

from collections.abc import Callable, Iterable, Sequence
from typing import NamedTuple

from kvstore.client.transport.session import Session, Ticket

GIVEN_UP_KEYS_MAX = 4096
GIVEN_UP_RANGES_MAX = 64
OVERDUE_S_MAX = 5.0
"""How long past its deadline a write still holds later ones back. It has ended by then, unless an
interruption has lost its number, which must not block a key for ever."""
GIVEN_UP = "an earlier write of the key may still arrive"


class Written(NamedTuple):
    """What a write may change."""

    keys: Sequence[bytes] = ()
    prefix: bytes | None = None
    """Also all keys that begin with this."""
    is_range: bool = False
    """It deletes all of those. The end of a lease does not: it spares a key that was written again."""

    def deletes_any(self, keys: Iterable[bytes]) -> bool:
        """Whether it is the delete of a range that has one of these keys."""
        return self.is_range and any(key.startswith(self.prefix or b"") for key in keys)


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
        self.given_up_ranges: dict[Written, GivenUp] = {}
        """The latest given-up delete of each range."""

    def __bool__(self) -> bool:
        """Whether any write needs to ask."""
        return bool(self.holds or self.given_up or self.given_up_ranges)

    def obstacle(self, written: Written, now: float) -> str | None:
        """Return why the write must wait, or None."""
        for hold in list(self.holds.values()):
            if now < hold.until and hold.covers(written):
                return hold.reason
        earlier = self._given_up_before(written)
        return GIVEN_UP if any(now < each.until and not each.is_acked for each in earlier) else None

    def give_up(self, written: Written, ticket: Ticket) -> None:
        entry = GivenUp(ticket.owner.deadline + OVERDUE_S_MAX, ticket.owner, ticket.sequence)
        for key in written.keys:
            known = self.given_up.pop(key, entry)
            is_later = known.session is entry.session and known.sequence > entry.sequence
            self.given_up[key] = known if is_later else entry
        while len(self.given_up) > GIVEN_UP_KEYS_MAX:
            del self.given_up[next(iter(self.given_up))]
        if written.is_range:
            self.given_up_ranges.pop(written, None)
            self.given_up_ranges[written] = entry
            if len(self.given_up_ranges) > GIVEN_UP_RANGES_MAX:
                del self.given_up_ranges[next(iter(self.given_up_ranges))]

    def latest(self, written: Written) -> GivenUp | None:
        """Return the given-up write whose session this one must take."""
        return max(self._given_up_before(written), key=lambda each: (each.until, each.sequence), default=None)

    def _given_up_before(self, written: Written) -> list[GivenUp]:
        """The given-up writes that could undo this one. Two deletes of ranges cannot undo each other."""
        earlier = [*filter(None, map(self.given_up.get, written.keys))]
        earlier += (
            each for deleted, each in self.given_up_ranges.items() if deleted.deletes_any(written.keys)
        )
        if written.is_range:
            earlier += (each for key, each in self.given_up.items() if written.deletes_any([key]))
        return earlier

    def forget(self, written: Written, followed: GivenUp) -> None:
        """The write has been answered. It has acknowledged `followed`, and the lower numbers with it."""
        for key in written.keys:
            known = self.given_up.get(key)
            if known and known.session is followed.session and known.sequence <= followed.sequence:
                del self.given_up[key]
