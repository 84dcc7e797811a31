"""Authenticates the caller by the JSON Web Token in the request."""

from collections.abc import Callable
from typing import Protocol

from kvstore.base.http.messages import Headers
from kvstore.base.runtime.promises import Promise, spawn
from kvstore.errors import Unauthenticated
from kvstore.gateway.call import GatewayCall, Principal
from kvstore.gateway.problems import CallerGone, StoreUnavailable


class UnknownKey(Unauthenticated):
    """No known key has signed the token. The issuer may have rotated its keys."""


class Verifier(Protocol):
    def verify(self, token: str, now_s: float) -> Principal:
        """`now_s` is wall time. Raises: Unauthenticated, or StoreUnavailable until the keys are loaded."""

    def fetch_keys(self) -> Promise[None] | None:
        """Refetch the keys, or return None if that is not possible now. The promise never fails."""


class Authentication:
    def __init__(self, verifier: Verifier, wall_s: Callable[[], float]) -> None:
        self._verifier = verifier
        self._wall_s = wall_s

    def __call__(self, call: GatewayCall) -> Promise[None] | None:
        token = bearer_token(call.request.headers)
        try:
            call.principal = self._verifier.verify(token, self._wall_s())
        except UnknownKey, StoreUnavailable:
            fetched = self._verifier.fetch_keys()
            if fetched is None:
                raise
            verified = spawn(self._verify_after(fetched, call, token))
            call.on_gone = lambda: verified.fail(CallerGone("the caller left while keys were fetched"))
            return verified
        return None

    async def _verify_after(self, fetched: Promise[None], call: GatewayCall, token: str) -> None:
        await fetched
        call.principal = self._verifier.verify(token, self._wall_s())


def bearer_token(headers: Headers) -> str:
    """Return the token from the Authorization header. Raises: Unauthenticated."""
    given = headers.getall("Authorization", ())
    if len(given) == 1:
        scheme, _, token = given[0].partition(" ")
        if scheme.lower() == "bearer" and token.strip():
            return token.strip()
    raise Unauthenticated("this route needs one header Authorization: Bearer TOKEN")


class NoTokens:
    """The verifier of routes with `auth: token` when no store is configured. It rejects every token."""

    def verify(self, token: str, now_s: float) -> Principal:
        raise StoreUnavailable("tokens cannot be looked up: the gateway has no store")

    def fetch_keys(self) -> None:
        return None
