"""Validates the settings that say who may call: CORS, JSON Web Tokens and scopes. See `checks.py`."""

from __future__ import annotations

import re
from collections.abc import Iterator
from typing import Final

from kvstore.gateway.origins import origin_pattern
from kvstore.gateway.settings import CorsSettings, PageSettings, RouteSettings, Settings

_NAME: Final = re.compile(r"[\w!#$%&'*+.^`|~-]+", re.ASCII)
_SCOPE: Final = re.compile(r"[!#-\[\]-~]+")
"""The syntax of one OAuth scope (RFC 6749 3.3)."""
_PASSPORT_FIELDS: Final = ("sub", "auth", "req", "iat", "exp", "kid")


def wrong_for_callers(parsed: Settings) -> Iterator[tuple[str, str]]:
    yield from _wrong_in_cors("cors", parsed.cors)
    yield from _wrong_in_jwt(parsed)
    places: dict[str, RouteSettings | PageSettings] = {
        **{f"routes[{number}]": route for number, route in enumerate(parsed.routes)},
        **{f"pages.{path}": page for path, page in parsed.pages.items()},
    }
    for where, each in places.items():
        yield from _wrong_in_cors(f"{where}.cors", each.cors)
        if each.scopes and parsed.auth_of(each) != "jwt":
            yield f"{where}.scopes", "expected auth: jwt, because only JSON Web Tokens have scopes"
        if each.pass_token and parsed.auth_of(each) == "none":
            yield f"{where}.pass_token", "expected auth: token or jwt; auth: none passes Authorization anyway"
        for number, scope in enumerate(each.scopes):
            if not _SCOPE.fullmatch(scope):
                yield f"{where}.scopes[{number}]", f'expected one scope like "orders:read", found {scope!r}'


def _wrong_in_cors(where: str, cors: CorsSettings | None) -> Iterator[tuple[str, str]]:
    if cors is None:
        return
    try:
        origin_pattern(cors.origins)
    except ValueError as error:
        yield f"{where}.origins", str(error)
    for setting, values in (("origins", cors.origins), ("expose", cors.expose)):
        if cors.credentials and "*" in values:
            yield f"{where}.{setting}", 'expected names: browsers do not accept "*" with credentials'
    if not cors.methods:
        yield f"{where}.methods", "expected at least one method"
    for setting, names in (("methods", cors.methods), ("headers", cors.headers), ("expose", cors.expose)):
        for number, name in enumerate(names):
            if not _NAME.fullmatch(name):
                yield f"{where}.{setting}[{number}]", f"expected one name, found {name!r}"


def _wrong_in_jwt(parsed: Settings) -> Iterator[tuple[str, str]]:
    seen: set[str] = set()
    for where, jwt in parsed.jwt_sections.items():
        if len(parsed.jwt_sections) > 1 and not jwt.issuers:
            yield where, "expected 'issuer', by which the keys for a token are chosen"
        for issuer in sorted(seen.intersection(jwt.issuers)):
            yield f"{where}.issuer", f"expected each issuer once, found {issuer!r} again"
        seen.update(jwt.issuers)
        for setting, value in (("issuer", jwt.issuer), ("audience", jwt.audience)):
            if value == ():
                yield f"{where}.{setting}", "expected at least one; leave the setting out to accept any"
        for claim in jwt.claims:
            if claim in _PASSPORT_FIELDS:
                yield (
                    f"{where}.claims",
                    f"expected other claims than {claim!r}, which the passport has itself",
                )
