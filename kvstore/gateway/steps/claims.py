"""Reads who the caller is from the claims of a verified JSON Web Token."""

import json
import logging
from collections.abc import Collection, Mapping
from typing import Any, Final

from kvstore.errors import Unauthenticated
from kvstore.gateway.call import Principal

_OBJECTS: Final = "objects in the JWT claim %s are ignored: name a path to text or to a list"
_NOT_SPLIT: Final = (
    "a text with spaces in the JWT claim %s counts as one scope: set split_scopes to true if it is several, "
    "or to false to end this warning"
)

log = logging.getLogger(__name__)


class ClaimReader:
    """Each argument names a claim, or a path like `realm_access.roles`. `copied` are passed on to
    backends. With `splits_scopes`, a single text is several scopes, separated by spaces. If that is None,
    it holds only for OAuth's own claims, because the name of a group or role may have a space."""

    def __init__(
        self,
        subject: str = "sub",
        scope: str = "scope",
        tier: str = "tier",
        copied: Collection[str] = (),
        *,
        splits_scopes: bool | None = None,
    ) -> None:
        self._subject, self._scope, self._tier, self._copied = subject, scope, tier, copied
        self._splits_scopes = splits_scopes
        if splits_scopes is None and scope in ("scope", "scp"):
            self._splits_scopes = True
        self._reported: set[tuple[str, str]] = set()

    def principal(self, claims: Mapping[str, Any], issuer: str) -> Principal:
        """Return the caller that the claims describe. Raises: Unauthenticated."""
        subject = _value(claims, self._subject)
        if type(subject) not in (str, int) or subject == "":
            detail = f"invalid token: it names no subject in the claim {self._subject!r}"
            raise Unauthenticated(detail, error="invalid_token")
        scopes = self._scopes(claims)
        # Readers of `scope` split it at blanks, so an item that contains a blank must be left out.
        words = [each for each in scopes if each.split() == [each]]
        copied = {name: value for name in self._copied for value in _found(claims, name)}
        return Principal(
            str(subject),
            "jwt",
            " ".join(words),
            self._tier_of(claims),
            " ".join(self._texts(claims, "country")),
            issuer,
            json.dumps(copied) if copied else "",
            frozenset(scopes).difference(words),
        )

    def _scopes(self, claims: Mapping[str, Any]) -> list[str]:
        value = _value(claims, self._scope)
        if isinstance(value, str) and " " in value:
            if self._splits_scopes:
                return [each for each in value.split(" ") if each]
            if self._splits_scopes is None:
                self._warn_once(_NOT_SPLIT, self._scope)
        return self._texts(claims, self._scope)

    def _tier_of(self, claims: Mapping[str, Any]) -> str:
        """Return the token's tier, or "" if it has none. A claim with several values or a nested one is
        refused. Ignoring it would give the caller a policy's general rate, although it may name a tier that
        the policy blocks."""
        items = _items(claims, self._tier)
        if len(items) > 1 or any(isinstance(each, dict | list) for each in items):
            detail = (
                f"invalid token: {self._tier!r} is not one tier; set tier_claim to a claim with one value"
            )
            raise Unauthenticated(detail, error="invalid_token")
        return "".join(self._texts(claims, self._tier))

    def _texts(self, claims: Mapping[str, Any], name: str) -> list[str]:
        items = _items(claims, name)
        plain = [each for each in items if not isinstance(each, dict | list)]
        if len(plain) < len(items):
            self._warn_once(_OBJECTS, name)
        return [each if isinstance(each, str) else json.dumps(each) for each in plain]

    def _warn_once(self, message: str, claim: str) -> None:
        if (message, claim) not in self._reported:
            self._reported.add((message, claim))
            log.warning(message, claim)


def _items(claims: Mapping[str, Any], path: str) -> list[Any]:
    """The claim's value, or the items of its list."""
    value = _value(claims, path)
    return [each for each in (value if isinstance(value, list) else [value]) if each is not None]


def _value(claims: Mapping[str, Any], path: str) -> Any:
    return next(iter(_found(claims, path)), None)


def _found(claims: Any, path: str) -> tuple[Any, ...]:
    """The value at `path` alone in a tuple, or an empty tuple. Names may hold dots themselves, as in
    `https://example.com/roles`, so longer names are tried first."""
    if not isinstance(claims, Mapping):
        return ()
    if path in claims:
        return (claims[path],)
    end = len(path)
    while (end := path.rfind(".", 0, end)) > 0:
        if found := _found(claims.get(path[:end]), path[end + 1 :]):
            return found
    return ()
