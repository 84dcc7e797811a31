"""Reports the rate limit policies whose counters have filled `limits.policy_bytes_max`."""

import logging
from collections.abc import Callable
from typing import Final

FORGET_S: Final = 600.0
"""A policy is reported until it has had no overflow for this long."""

log = logging.getLogger(__name__)


class Overflows:
    """An overflow is a check for whose new counter there was no room."""

    def __init__(self, clock_s: Callable[[], float]) -> None:
        self._clock_s = clock_s
        self._recent: dict[str, tuple[int, float]] = {}
        """The count of each policy's overflows, and when to forget them."""

    def note(self, policy: str) -> None:
        now_s = self._clock_s()
        count, until_s = self._recent.get(policy, (0, now_s))
        if until_s <= now_s:
            count = 0
            self._forget_old()
            log.warning(
                "the counters of %s have filled limits.policy_bytes_max: new callers are admitted without "
                "being counted, or refused with `on_full: closed`",
                f"the policy {policy}" if policy else "the limits given in checks",
            )
        self._recent[policy] = count + 1, now_s + FORGET_S

    def counts(self) -> dict[str, int]:
        self._forget_old()
        return {policy: count for policy, (count, _) in self._recent.items()}

    def _forget_old(self) -> None:
        now_s = self._clock_s()
        self._recent = {policy: found for policy, found in self._recent.items() if found[1] > now_s}
