"""Reads who the caller is from the claims of a verified JSON Web Token."""

from __future__ import annotations

import json
import logging
from collections.abc import Collection, Mapping
from typing import Any, Final

from kvstore.errors import Unauthenticated
from kvstore.gateway.call import Principal

_OBJECTS: Final = "objects in the JWT claim %s are ignored: name a path to text or to a list"
_SEVERAL_TIERS: Final = (
    "the JWT claim %s has several items, but a user has one tier. They are joined by spaces, so the user "
    "gets a policy's default rate unless its rates name that text: set tier_claim to a claim with one value"
)

log = logging.getLogger(__name__)


class ClaimReader:
    """Each argument names a claim, or a path like `realm_access.roles`. `copied` are passed on to
    backends. With `splits_scopes`, a single text is several scopes, separated by spaces."""

    def __init__(
        self,
        subject: str = "sub",
        scope: str = "scope",
        tier: str = "tier",
        copied: Collection[str] = (),
        *,
        splits_scopes: bool = True,
    ) -> None:
        self._subject, self._scope, self._tier, self._copied = subject, scope, tier, copied
        self._splits_scopes = splits_scopes
        self._reported: set[tuple[str, str]] = set()

    def principal(self, claims: Mapping[str, Any], issuer: str) -> Principal:
        """Return the caller that the claims describe. Raises: Unauthenticated."""
        subject = next(iter(_found(claims, self._subject)), None)
        if type(subject) not in (str, int) or subject == "":
            detail = f"invalid token: it names no subject in the claim {self._subject!r}"
            raise Unauthenticated(detail, error="invalid_token")
        scopes = self._texts(claims, self._scope, is_split=self._splits_scopes)
        if len(tiers := self._texts(claims, self._tier)) > 1:
            self._warn_once(_SEVERAL_TIERS, self._tier)
        # Readers of `scope` split it at blanks, so an item that contains a blank must be left out.
        words = [each for each in scopes if each.split() == [each]]
        copied = {name: value for name in self._copied for value in _found(claims, name)}
        return Principal(
            str(subject),
            "jwt",
            " ".join(words),
            " ".join(tiers),
            " ".join(self._texts(claims, "country")),
            issuer,
            json.dumps(copied) if copied else "",
            frozenset(scopes).difference(words),
        )

    def _texts(self, claims: Mapping[str, Any], name: str, *, is_split: bool = False) -> list[str]:
        """The claim's value, or the items of its list, as text. `is_split` divides a single text at its
        spaces, but never an item."""
        value = next(iter(_found(claims, name)), None)
        if is_split and isinstance(value, str):
            return [each for each in value.split(" ") if each]
        items = [each for each in (value if isinstance(value, list) else [value]) if each is not None]
        plain = [each for each in items if not isinstance(each, dict | list)]
        if len(plain) < len(items):
            self._warn_once(_OBJECTS, name)
        return [each if isinstance(each, str) else json.dumps(each) for each in plain]

    def _warn_once(self, message: str, claim: str) -> None:
        if (message, claim) not in self._reported:
            self._reported.add((message, claim))
            log.warning(message, claim)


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
