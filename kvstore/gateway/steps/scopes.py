"""Checks that the caller's JSON Web Token has all the scopes that a route needs."""

from collections.abc import Sequence

from kvstore.gateway.call import GatewayCall
from kvstore.gateway.problems import InsufficientScope


class Scopes:
    def __init__(self, needed: Sequence[str]) -> None:
        self._needed = frozenset(needed)
        self._text = " ".join(needed)

    def __call__(self, call: GatewayCall) -> None:
        """Raises: InsufficientScope."""
        assert call.principal is not None, "only routes with authentication have scopes"
        if missing := self._needed.difference(call.principal.scope.split(" "), call.principal.spaced_scopes):
            detail = f"the token lacks scopes that this route needs: {' '.join(sorted(missing))}"
            raise InsufficientScope(detail, error="insufficient_scope", scope=self._text)
