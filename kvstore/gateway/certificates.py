"""Reloads the certificates of a running gateway, and warns before they expire."""

import logging
import ssl

from kvstore.base.tls.certificates import Certificate
from kvstore.base.tls.dates import Dates
from kvstore.base.tls.renewal import ClientFiles

log = logging.getLogger(__name__)

type StoreFiles = ClientFiles[tuple[ssl.SSLContext, Dates]]


class GatewayCertificates:
    """`own` is the certificate that callers see. `store` has the files of `store_tls`.
    Times are seconds since 1970."""

    def __init__(self, own: Certificate | None, store: StoreFiles | None) -> None:
        self.own = own
        self._store = store
        self._warned: list[str] = []

    def refresh(self, now: float, is_asked: bool) -> None:
        """Load renewed files and log new warnings. With `is_asked` (an explicit reload), log all warnings.
        Does blocking I/O."""
        if self.own is not None:
            self.own.refresh(now, is_asked=is_asked)
        if self._store is not None:
            self._store.refresh()
        warnings = self.warnings(now)
        for warning in warnings:
            if is_asked or warning not in self._warned:
                log.warning("%s", warning)
        self._warned = warnings

    def warnings(self, now: float) -> list[str]:
        suffixes = {"tls": "", "store_tls": " (store_tls)"}
        found = {setting: dates.warning(now) for setting, dates in self._dates().items()}
        return [warning + suffixes[setting] for setting, warning in found.items() if warning]

    def seconds_left(self, now: float) -> dict[str, float]:
        """The time until expiry, by the name of the setting (`tls` or `store_tls`)."""
        return {setting: dates.seconds_left(now) for setting, dates in self._dates().items()}

    def _dates(self) -> dict[str, Dates]:
        found = {
            "tls": None if self.own is None else self.own.shown.dates,
            "store_tls": None if self._store is None else self._store.loaded[1],
        }
        return {setting: dates for setting, dates in found.items() if dates is not None and dates.periods}
