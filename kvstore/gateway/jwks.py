"""The keys that tokens are judged by: from a file that comes with the configuration, or fresh from a URL."""

from __future__ import annotations

import logging
import math
from collections.abc import Callable
from typing import TYPE_CHECKING, Final
from urllib.parse import urlsplit

from kvstore.errors import KvError
from kvstore.gateway import settings
from kvstore.gateway.backends.backend import Backend
from kvstore.gateway.backends.target import Target
from kvstore.gateway.own_requests import ask
from kvstore.gateway.steps.pages import Timer
from kvstore.gateway.steps.proxy import Proxy
from kvstore.runtime.promises import Promise

if TYPE_CHECKING:
    from kvstore.gateway.steps.jwt import JwtVerifier

REFRESH_S: Final = 600.0
RETRY_S: Final = 5.0
UNKNOWN_KEY_S: Final = 10.0
"""Tokens with made-up keys make the gateway ask no more often than that."""
TIMEOUT_S: Final = 5.0

log = logging.getLogger(__name__)


class TokenKeys:
    """Over changes of the configuration: `target_of` makes the target of a URL."""

    def __init__(
        self,
        target_of: Callable[[str], Target],
        now: Callable[[], float],
        call_later: Callable[[float, Callable[[], None]], Timer],
    ) -> None:
        self._target_of = target_of
        self._now = now
        self._call_later = call_later
        self._made_of: tuple[settings.Jwt | None, bytes | None] = (None, None)
        self._verifier: JwtVerifier | None = None
        self._refresher: _Refresher | None = None

    def take_over(self, wanted: settings.Jwt | None, jwks: bytes | None) -> JwtVerifier | None:
        """The verifier of these settings; `jwks` are the keys, if they are in a file."""
        if (wanted, jwks) == self._made_of:
            return self._verifier
        self.stop()
        self._made_of = (wanted, jwks)
        self._verifier = self._refresher = None
        if wanted is None:
            return None
        # Only who uses tokens needs the package behind it.
        from kvstore.gateway.steps.jwt import JwtVerifier

        self._verifier = verifier = JwtVerifier(wanted.algorithms, wanted.issuer, wanted.audience)
        if jwks is not None:
            verifier.set_keys(jwks)
        else:
            self._refresher = _Refresher(wanted.keys, self._target_of, verifier, self._now, self._call_later)
            verifier.fetch_keys = self._refresher.refresh_if_due
        return verifier

    def fetch(self) -> None:
        """Begin to fetch the keys that `take_over` was given a URL for."""
        if self._refresher is not None:
            self._refresher.start()

    @property
    def are_here(self) -> bool:
        return self._verifier is None or self._verifier.has_keys

    @property
    def problem(self) -> str:
        """Why they could not be fetched when that was last tried; empty if they were."""
        return "" if self._refresher is None else self._refresher.problem

    def stop(self) -> None:
        if self._refresher is not None:
            self._refresher.stop()


class _Refresher:
    def __init__(
        self,
        url: str,
        target_of: Callable[[str], Target],
        verifier: JwtVerifier,
        now: Callable[[], float],
        call_later: Callable[[float, Callable[[], None]], Timer],
    ) -> None:
        parts = urlsplit(url)
        self._url = url
        self._path = (parts.path or "/") + (f"?{parts.query}" if parts.query else "")
        self._target = target_of(f"{parts.scheme}://{parts.netloc}")
        self._proxy = Proxy(Backend("jwks", [self._target], TIMEOUT_S), now, lambda: b"")
        self._verifier = verifier
        self._now = now
        self._call_later = call_later
        self._timer: Timer | None = None
        self._is_stopped = False
        self._demanded_s = -math.inf
        """When a token last caused a fetch."""
        self._fetched: Promise[None] | None = None
        """Of the latest fetch."""
        self.problem = "not fetched yet"

    def start(self) -> None:
        if self._fetched is None:
            self._refresh()

    def refresh_if_due(self) -> Promise[None] | None:
        """The fetch that a token with an unknown key may wait for."""
        if self._fetched is not None and not self._fetched.is_done:
            return self._fetched
        if self._is_stopped or self._now() - self._demanded_s < UNKNOWN_KEY_S:
            return None
        self._demanded_s = self._now()
        self._refresh()
        return self._fetched

    def stop(self) -> None:
        self._is_stopped = True
        if self._timer is not None:
            self._timer.cancel()
        self._target.retire()

    def _refresh(self) -> None:
        self._fetched = fetched = Promise[None]()
        accept = "Accept: application/json\r\n"
        call, answer = ask([self._proxy], self._path, accept, "jwks", self._now())
        self._set_timer(TIMEOUT_S, call.time_out)  # requests wait for it, however slowly the answer trickles
        answer.on_done(self._take)
        answer.on_done(lambda _: fetched.resolve(None))

    def _take(self, answer: Promise[bytes]) -> None:
        try:
            self._verifier.set_keys(answer.result())
            self.problem, pause_s = self._verifier.flaw or "", REFRESH_S
        except (KvError, ValueError) as error:
            self.problem, pause_s = str(error), RETRY_S
        if not self._is_stopped:
            if self.problem:
                log.warning("cannot get the keys of tokens from %s: %s", self._url, self.problem)
            self._set_timer(pause_s, self._refresh)

    def _set_timer(self, delay_s: float, callback: Callable[[], None]) -> None:
        if self._timer is not None:
            self._timer.cancel()
        self._timer = self._call_later(delay_s, callback)
