"""What a node does if its cluster has only old data: as a standby, or once a switchover has replaced it.

The shards already refuse writes. But the data changes elsewhere, so no read here is linearizable. The ports
refuse reads that do not ask for stale data. At a replaced site they refuse all waits too, since none would
ever end. Reads by the node itself and by administrators go on.
"""

from collections.abc import Callable
from typing import Final

from kvstore.errors import NotReady

SWITCHED_AWAY: Final = "switched_away"
"""The name of the failing check of readiness."""


class SwitchedAway(NotReady):
    """Callers see `not-ready`, after which clients of every release try their other addresses."""


def refusal(successor: str) -> SwitchedAway:
    detail = f"a switchover has replaced this cluster by {successor}, so its data is old"
    return SwitchedAway(detail, reason="switched-away")


class OldSite:
    def __init__(self) -> None:
        self.successor = ""
        """The name of the cluster that has replaced this one, if any."""
        self.on_replaced: list[Callable[[], None]] = []

    def learn(self, successor: str) -> None:
        is_news, self.successor = successor and not self.successor, successor
        for callback in self.on_replaced if is_news else ():
            callback()

    def refusal(self) -> SwitchedAway:
        return refusal(self.successor)
