"""The certificates of a running gateway: read again, and watched for their end."""

from __future__ import annotations

import logging

from kvstore.tls.certificates import Certificate
from kvstore.tls.dates import Dates

log = logging.getLogger(__name__)


class GatewayCertificates:
    """`own` is shown to callers. `store` are the dates of `store_tls`, whose files are read only at the
    start. Times are seconds since 1970."""

    def __init__(self, own: Certificate | None, store: Dates | None) -> None:
        self.own = own
        self._store = store
        self._warned: list[str] = []

    def refresh(self, now: float, is_asked: bool) -> None:
        """Take over renewed files, and log each new warning. Blocks."""
        if self.own is not None:
            self.own.refresh(now, is_asked=is_asked)
        warnings = self.warnings(now)
        for warning in warnings:
            if is_asked or warning not in self._warned:
                log.warning("%s", warning)
        self._warned = warnings

    def warnings(self, now: float) -> list[str]:
        remedies = {"tls": "", "store_tls": " (store_tls: renewed files take a restart)"}
        found = {setting: dates.warning(now) for setting, dates in self._dates().items()}
        return [warning + remedies[setting] for setting, warning in found.items() if warning]

    def seconds_left(self, now: float) -> dict[str, float]:
        """By the setting that names the files."""
        return {setting: dates.seconds_left(now) for setting, dates in self._dates().items()}

    def _dates(self) -> dict[str, Dates]:
        found = {"tls": None if self.own is None else self.own.shown.dates, "store_tls": self._store}
        return {setting: dates for setting, dates in found.items() if dates is not None and dates.periods}
