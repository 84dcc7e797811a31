"""Validates the settings that say who may call: CORS, JSON Web Tokens and scopes. See `checks.py`."""

import re
from collections.abc import Iterator
from typing import Final

from kvstore.gateway.origins import origin_pattern
from kvstore.gateway.settings import Auth, CorsSettings, PageSettings, RouteSettings, Settings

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
    # A space inside an OAuth scope is a mistake, but the name of a group or role may have one.
    has_groups = any(jwt.scope_claim not in ("scope", "scp") for jwt in parsed.jwt_sections.values())
    for number, route in enumerate(parsed.routes):
        yield from _needing_auth(f"routes[{number}]", route, parsed.auth_of(route))
    for where, each in places.items():
        yield from _wrong_in_cors(f"{where}.cors", each.cors)
        if each.scopes and parsed.auth_of(each) != "jwt":
            yield f"{where}.scopes", "expected auth: jwt, because only JSON Web Tokens have scopes"
        if each.pass_token and parsed.auth_of(each) == "none":
            yield f"{where}.pass_token", "expected auth: token or jwt; auth: none passes Authorization anyway"
        for number, scope in enumerate(each.scopes):
            words = scope.split(" ") if has_groups else [scope]
            if not all(map(_SCOPE.fullmatch, words)):
                yield f"{where}.scopes[{number}]", f'expected one scope like "orders:read", found {scope!r}'


def _needing_auth(where: str, route: RouteSettings, auth: Auth) -> Iterator[tuple[str, str]]:
    if route.token_from == "x-api-key" and auth != "token":
        yield f"{where}.token_from", "expected auth: token, because only API tokens come in X-API-Key"
    if route.token_from and auth == "none":
        yield f"{where}.token_from", "expected auth: token or jwt, because auth: none takes no token"
    if route.sticky == "user" and auth == "none":
        yield f"{where}.sticky", "expected auth: token or jwt, because auth: none knows no user"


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
        named = {"issuer": jwt.issuers, "audience": jwt.audiences}
        if missing := [name for name, each in named.items() if not each or not all(map(str.strip, each))]:
            yield (
                where,
                f"expected {' and '.join(map(repr, missing))}, or tokens for other applications would pass: "
                "set issuer to the `iss` of your tokens, and audience to their `aud`",
            )
        for issuer in sorted(seen.intersection(jwt.issuers)):
            yield f"{where}.issuer", f"expected each issuer once, found {issuer!r} again"
        seen.update(jwt.issuers)
        for setting in ("audience_claim", "subject_claim", "tier_claim"):
            if not getattr(jwt, setting):
                yield f"{where}.{setting}", "expected the name of a claim"
        if "user_id" in jwt.claims and jwt.subject_claim != "user_id" and parsed.has_plain_passports:
            yield (
                f"{where}.claims",
                "expected subject_claim: user_id, because a plain passport has that field",
            )
        for claim in jwt.claims:
            if claim in _PASSPORT_FIELDS:
                yield (
                    f"{where}.claims",
                    f"expected other claims than {claim!r}, which the passport has itself",
                )
