"""Authenticates the caller by an API token from the store, and checks that the token allows the route."""

import asyncio
import logging
from collections.abc import Callable
from functools import lru_cache, partial
from hmac import compare_digest
from typing import Final

from kvstore.base.runtime.promises import Promise
from kvstore.errors import Denied, InvalidArgument, KvError, Unauthenticated
from kvstore.gateway.call import GatewayCall, Principal
from kvstore.gateway.problems import CallerGone, LimitReached, StoreUnavailable
from kvstore.gateway.steps.authentication import bearer_token
from kvstore.gateway.steps.lookups import Lookups
from kvstore.gateway.steps.paths import why_unmatchable
from kvstore.gateway.store import Store
from kvstore.gateway.tokens import ID_CHARS, PREFIX, Token, hash_of, read_token
from kvstore.rules.patterns import Pattern

RECHECK_S: Final = 2.0
"""How often the token of an open stream is checked again."""

log = logging.getLogger(__name__)


class TokenAuthentication:
    def __init__(self, store: Store, wall_s: Callable[[], float]) -> None:
        self._store = store
        self._wall_s = wall_s
        self._lookups = Lookups(store)
        self._on_stream = partial(_StreamGuard, store, wall_s)

    def __call__(self, call: GatewayCall, takes_bearer: bool = True) -> Promise[None] | None:
        """Authenticate the call by its token. Without `takes_bearer`, only X-API-Key is looked at.

        Raises, or the promise fails with: Unauthenticated, Denied, LimitReached, StoreUnavailable."""
        try:
            secret = bearer_token(call.request.headers) if takes_bearer else None
        except Unauthenticated:
            secret = None
        digest = hash_of(secret or _api_key(call, takes_bearer))
        value, is_current = self._store.tokens.peek(PREFIX + digest)
        if value is not None and is_current:
            self._authorize(call, digest, value)
            return None
        if value is None and self._lookups.is_unknown(digest):
            raise _unknown()
        authorized: Promise[None] = Promise()
        call.on_gone = lambda: authorized.fail(CallerGone("the caller left while its token was looked up"))
        looked_up = self._lookups.look_up(digest, call.address)
        looked_up.on_done(lambda found: self._found(call, digest, found, authorized))
        return authorized

    def _found(
        self, call: GatewayCall, digest: str, found: Promise[bytes | None], authorized: Promise[None]
    ) -> None:
        if isinstance(found.error, LimitReached):
            authorized.fail(found.error)
            return
        if found.error is not None:
            log.debug("a token cannot be looked up: %s", found.error)
            authorized.fail(StoreUnavailable("the token cannot be looked up at the moment", retry_after=1))
            return
        value = found.result()
        try:
            if value is None:
                raise _unknown()
            self._authorize(call, digest, value)
        except KvError as error:
            authorized.fail(error)
        else:
            authorized.resolve(None)

    def _authorize(self, call: GatewayCall, digest: str, value: bytes) -> None:
        token = _token(value)
        if token is None or not compare_digest(token.record.api_key, f"sha256:{digest}"):
            log.error("the record of the token %s is malformed", digest[:ID_CHARS])
            raise _unknown()
        if token.has_expired(self._wall_s()):
            raise Unauthenticated("the token has expired", error="invalid_token")
        if not token.allows(call.endpoint):
            raise Denied("the token does not allow this route")
        call.token, call.on_stream = token, self._on_stream
        call.principal = Principal(token.record.id, "token", "", token.record.tier or "")


class _StreamGuard:
    """Cuts a WebSocket or a streamed response once its token is revoked, has expired, or no longer allows the
    route. While the store cannot tell, the stream goes on."""

    def __init__(
        self, store: Store, wall_s: Callable[[], float], call: GatewayCall, cut: Callable[[KvError], None]
    ) -> None:
        assert call.token is not None
        self._wall_s = wall_s
        self._store, self._key, self._endpoint = store, call.token.record.key, call.endpoint
        self._cut: Callable[[KvError], None] | None = cut
        self._wait()
        call.at_end(self._stop)

    def _wait(self) -> None:
        self._timer = asyncio.get_running_loop().call_later(RECHECK_S, self._look_up)

    def _stop(self) -> None:
        self._cut = None
        self._timer.cancel()

    def _look_up(self) -> None:
        value, is_current = self._store.tokens.peek(self._key)
        if is_current and self._allows(value):
            self._wait()
        else:
            self._store.run(self._store.tokens.get(self._key)).on_done(self._found)

    def _found(self, found: Promise[bytes | None]) -> None:
        if self._cut is None:
            return
        if found.error is not None or self._allows(found.result()):
            self._wait()
        else:
            self._cut(_unknown())

    def _allows(self, value: bytes | None) -> bool:
        token = None if value is None else _token(value)
        return token is not None and token.allows(self._endpoint) and not token.has_expired(self._wall_s())


def _api_key(call: GatewayCall, takes_bearer: bool) -> str:
    given = call.request.headers.getall("X-API-Key", ())
    if len(given) != 1 or not given[0].strip():
        other = "Authorization: Bearer TOKEN, or " if takes_bearer else ""
        raise Unauthenticated(f"this route needs one header {other}X-API-Key: TOKEN")
    call.has_api_key = True
    return given[0].strip()


@lru_cache(10_000)
def _token(value: bytes) -> Token | None:
    try:
        token = read_token(value)
    except InvalidArgument:
        return None
    for route in token.record.allowed_routes:
        if problem := why_unmatchable(Pattern(route)):
            log.warning("the token %s: %s", token.record.id, problem)
    return token


def _unknown() -> Unauthenticated:
    return Unauthenticated("the token is not known, or was revoked", error="invalid_token")
