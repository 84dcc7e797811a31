"""The keys that verify JSON Web Tokens (a JWKS): read from a file, or fetched periodically from a URL."""

import logging
import math
from collections.abc import Callable, Mapping
from typing import TYPE_CHECKING, Final
from urllib.parse import urlsplit

from kvstore import __version__
from kvstore.base.runtime.promises import Promise
from kvstore.errors import KvError
from kvstore.gateway.backends.backend import Backend
from kvstore.gateway.backends.target import Target
from kvstore.gateway.own_requests import fetch
from kvstore.gateway.settings import JwtSettings
from kvstore.gateway.steps.claims import ClaimReader
from kvstore.gateway.steps.pages import Timer
from kvstore.gateway.steps.proxy import Proxy

if TYPE_CHECKING:
    from kvstore.gateway.steps.jwt import JwtVerifier

REFRESH_S: Final = 600.0
RETRY_S: Final = 5.0
UNKNOWN_KEY_S: Final = 10.0
"""Tokens with unknown keys trigger at most one fetch in this time, so forged tokens cannot cause a flood."""
TIMEOUT_S: Final = 5.0
_FIELDS: Final = f"Accept: application/json\r\nUser-Agent: kvgateway/{__version__}\r\n"
"""Web firewalls refuse requests without a User-Agent."""

log = logging.getLogger(__name__)


class KeyRing:
    """Holds one `JwtKeys` for each entry of the `jwt` setting. `new_keys` creates an empty `JwtKeys`."""

    def __init__(self, new_keys: Callable[[], JwtKeys]) -> None:
        self._new_keys = new_keys
        self._keys: dict[str, JwtKeys] = {}
        """The keys by their path or URL and their issuers. Not by position, because a reload may reorder the
        entries."""

    def configure(
        self, wanted: Mapping[str, JwtSettings], jwks: Mapping[str, bytes]
    ) -> dict[str, JwtVerifier]:
        """Apply the settings, and return a verifier for each entry of `wanted`. `jwks` has the content of the
        key files, under the same names. Entries whose keys come from a URL are absent from it."""
        earlier, self._keys, verifiers = self._keys, {}, {}
        issuer_count = sum(len(each.issuers) for each in wanted.values())
        for where, settings in wanted.items():
            name = f"{settings.keys} {settings.issuers}"
            self._keys[name] = keys = earlier.pop(name, None) or self._new_keys()
            verifiers[where] = keys.configure(settings, jwks.get(where), names_issuer=issuer_count > 1)
        for keys in earlier.values():
            keys.stop()
        return verifiers

    def fetch(self) -> None:
        for keys in self._keys.values():
            keys.fetch()

    @property
    def are_loaded(self) -> bool:
        """Whether at least one entry has its keys, or none is configured. One suffices, because an outage of
        one issuer must not make all gateways unready."""
        return not self._keys or any(keys.are_loaded for keys in self._keys.values())

    @property
    def problem(self) -> str:
        return "; ".join(keys.problem for keys in self._keys.values() if keys.problem)

    def stop(self) -> None:
        for keys in self._keys.values():
            keys.stop()


class JwtKeys:
    """Keeps the verifier and its keys across reloads. `target_of` creates the target for a URL."""

    def __init__(
        self,
        target_of: Callable[[str], Target],
        now: Callable[[], float],
        call_later: Callable[[float, Callable[[], None]], Timer],
    ) -> None:
        self._target_of = target_of
        self._now = now
        self._call_later = call_later
        self._source: tuple[JwtSettings | None, bytes | None, bool] = (None, None, False)
        self._verifier: JwtVerifier | None = None
        self._refresher: _Refresher | None = None

    def configure(
        self, wanted: JwtSettings, jwks: bytes | None, *, names_issuer: bool = False
    ) -> JwtVerifier:
        """Return the verifier for these settings. `jwks` is the key file's content, or None for a URL."""
        if self._verifier is not None and (wanted, jwks, names_issuer) == self._source:
            return self._verifier
        self.stop()
        self._source = (wanted, jwks, names_issuer)
        self._verifier = self._refresher = None
        # Imported late because PyJWT is an optional dependency.
        from kvstore.gateway.steps.jwt import JwtVerifier

        self._verifier = verifier = JwtVerifier(
            wanted.algorithms,
            wanted.issuers,
            wanted.audiences,
            ClaimReader(
                wanted.subject_claim,
                wanted.scope_claim,
                wanted.tier_claim,
                wanted.claims,
                splits_scopes=wanted.split_scopes,
            ),
            audience_claim=wanted.audience_claim,
            names_issuer=names_issuer,
        )
        if jwks is not None:
            verifier.set_keys(jwks)
        else:
            self._refresher = _Refresher(wanted.keys, self._target_of, verifier, self._now, self._call_later)
            verifier.fetch_keys = self._refresher.refresh_if_due
        return verifier

    def fetch(self) -> None:
        """Start fetching the keys, if the settings name a URL."""
        if self._refresher is not None:
            self._refresher.start()

    @property
    def are_loaded(self) -> bool:
        return self._verifier is None or self._verifier.has_keys

    @property
    def problem(self) -> str:
        """The problem with the latest fetch of the keys, or "" if there was none."""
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
        self._proxy = Proxy(Backend("jwks", [self._target], TIMEOUT_S), now)
        self._verifier = verifier
        self._now = now
        self._call_later = call_later
        self._timer: Timer | None = None
        self._is_stopped = False
        self._demanded_s = -math.inf
        """The time at which a token last triggered a fetch."""
        self._fetched: Promise[None] | None = None
        """Resolves when the latest fetch has ended."""
        self.problem = "not fetched yet"

    def start(self) -> None:
        if self._fetched is None:
            self._refresh()

    def refresh_if_due(self) -> Promise[None] | None:
        """Start or join a fetch for a token with an unknown key. None if no fetch is allowed now."""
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
        call, answer = fetch([self._proxy], self._path, _FIELDS, "jwks", self._now())
        self._set_timer(TIMEOUT_S, call.time_out)  # limits the whole fetch, because requests wait for it
        answer.on_done(self._take)
        answer.on_done(lambda _: fetched.resolve(None))

    def _take(self, answer: Promise[bytes]) -> None:
        try:
            self._verifier.set_keys(answer.result())
            self.problem, pause_s = self._verifier.problem or "", REFRESH_S
        except (KvError, ValueError) as error:
            self.problem, pause_s = str(error), RETRY_S
        if not self._is_stopped:
            if self.problem:
                log.warning("cannot fetch the JWT keys from %s: %s", self._url, self.problem)
            self._set_timer(pause_s, self._refresh)

    def _set_timer(self, delay_s: float, callback: Callable[[], None]) -> None:
        if self._timer is not None:
            self._timer.cancel()
        self._timer = self._call_later(delay_s, callback)
