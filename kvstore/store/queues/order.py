"""Which item of a queue comes next.

An item whose first hold has ended goes ahead of the *fresh* (never taken) items, because its worker has
probably just died. Items that have come back more often, or that were put with a delay, take turns with fresh
ones. So jobs that always fail get at most every second delivery.
"""

from collections.abc import Iterable
from typing import Final, NamedTuple

from kvstore.store.queues.layout import Hold, Summary

LOOKED_AT_MAX: Final = 16
"""To choose the next item, a take examines about this many of the items whose hold or delay has ended."""


class Due(NamedTuple):
    """An item whose hold or delay has ended."""

    item_id: int
    hold: Hold


def next_due(summary: Summary, due: Iterable[Due]) -> Due | None:
    """Chooses the next item among `due`, which is sorted by deadline. None means that the first fresh item is
    next, if there is one."""
    is_fresh_turn = summary.is_fresh_turn and summary.fresh_count > 0
    return next((each for each in due if not (is_fresh_turn and each.hold.takes_turns)), None)
