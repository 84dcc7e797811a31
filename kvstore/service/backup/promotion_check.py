"""Decides whether a mirror still brings new cuts from the source. A promotion would then make a second
writable site. The age of the last cut does not tell, because a mirror may be far behind, and clocks may
differ.

The check can outlast a request, and the next one may go to another node. So the caller carries its state.
"""

import re
from typing import Final, NamedTuple

from kvstore.errors import StandbyRefused

LOOK_S: Final = 0.1
WAITS_MS: Final = (2500, 10_000)
"""How long to wait for a newer cut, and then for a second one. The first may have been under way when the
source was lost. If either does not come, the mirror counts as stopped."""

_TEXT: Final = re.compile(r"check-([0-9]{1,19})-([01])-([0-9]{1,9})")


class PromotionCheck(NamedTuple):
    cut_ms: int = 0
    """The newest cut that was seen, or 0 before the first look."""
    new_count: int = 0
    """How many cuts have arrived since the first look."""
    quiet_ms: int = 0
    """For how long none has arrived."""

    @classmethod
    def of_text(cls, text: str) -> PromotionCheck | None:
        found = _TEXT.fullmatch(text)
        return None if found is None else cls(*map(int, found.groups()))

    def text(self) -> str:
        return f"check-{self.cut_ms}-{self.new_count}-{self.quiet_ms}"

    @property
    def has_passed(self) -> bool:
        return self.quiet_ms >= WAITS_MS[self.new_count]

    def after_look(self, cut_ms: int, waited_ms: int) -> PromotionCheck:
        """Raises: StandbyRefused."""
        if cut_ms <= self.cut_ms:
            return self._replace(quiet_ms=self.quiet_ms + waited_ms)
        new_count = self.new_count + 1 if self.cut_ms else 0
        if new_count == len(WAITS_MS):
            raise StandbyRefused(
                "the source's changes still arrive, so both sites would take writes; nothing was changed. "
                "To switch without a loss, run `kvctl cluster switchover` at the source. To give the source "
                "up, stop it and the mirror, and repeat this. To rehearse, stop only the mirror",
                reason="source-runs",
            )
        return PromotionCheck(cut_ms, new_count)
