"""Builds the request headers for the backend: the caller's filtered headers, and the caller's identity."""

import json
from base64 import b64encode
from collections.abc import Callable, Mapping
from functools import lru_cache
from typing import Final
from urllib.parse import quote

from multidict import istr

from kvstore.gateway import passport
from kvstore.gateway.call import GatewayCall, Principal
from kvstore.gateway.headers import request_fields

_USER_AGENT: Final = istr("User-Agent")
_PLATFORMS: Final = (
    ("iphone", "ios"),
    ("ipad", "ios"),
    ("android", "android"),
    ("windows", "windows"),
    ("mac", "macos"),
    ("linux", "linux"),
)


class IdentityHeaders:
    """`dropped` has the lower-case names of further caller headers that this backend must not get.
    `dropped_with_key` replaces it for a caller whose token came in X-API-Key. With `is_plain` the passport
    is not signed."""

    def __init__(
        self,
        via: str,
        keys: Mapping[str, bytes],
        wall_s: Callable[[], float],
        dropped: frozenset[str],
        dropped_with_key: frozenset[str],
        *,
        is_plain: bool = False,
    ) -> None:
        self._via = via
        self._keys = keys
        self._is_plain = is_plain
        self._has_passport = is_plain or bool(keys)
        self._wall_s = wall_s
        self._dropped = dropped
        self._dropped_with_key = dropped_with_key

    def __call__(self, call: GatewayCall) -> None:
        headers = call.request.headers
        state = proxy_state(call.principal, headers.get(_USER_AGENT, ""))
        passed = request_fields(
            headers, self._dropped_with_key if call.has_api_key else self._dropped, self._via
        )
        call.fields = f"{passed}{call.fields}X-Proxy-State: {state}\r\n"
        if not self._has_passport:
            return
        if not self._is_plain:
            signed = passport.sign_request(_claims(call.principal), call.id, self._keys, self._wall_s())
            call.fields += f"X-Passport: {signed}\r\n"
        elif call.principal is not None:
            call.fields += f"X-Passport: {_plain_passport(call.principal)}\r\n"


@lru_cache(4096)
def _plain_passport(principal: Principal) -> str:
    claims = json.loads(_claims(principal)) | {"user_id": principal.user}
    return b64encode(passport.as_json(claims).encode()).decode()


@lru_cache(4096)
def _claims(principal: Principal | None) -> str:
    """The claims that all passports of a caller have in common, as JSON."""
    if principal is None:
        return passport.as_json({"sub": "", "auth": "none"})
    claims = {"sub": principal.subject, "auth": principal.kind, **json.loads(principal.claims or "{}")}
    optional = ("scope", principal.scope), ("tier", principal.tier), ("country", principal.country)
    claims |= {name: value for name, value in (*optional, ("iss", principal.issuer)) if value}
    return passport.as_json(claims)


@lru_cache(4096)
def proxy_state(principal: Principal | None, agent: str) -> str:
    """The X-Proxy-State header, `status:sub:country:platform` in base64, on which caches can vary responses.
    It is not signed, so it proves nothing."""
    status, subject, country = "anonymous", "", ""
    if principal is not None:
        status, subject, country = "authenticated", principal.user, principal.country
    agent = agent.lower()
    platform = next((name for word, name in _PLATFORMS if word in agent), "other")
    # The claims of a JWT may contain lone surrogates.
    subject, country = quote(subject, "@", errors="surrogatepass"), quote(country, "", errors="surrogatepass")
    state = ":".join((status, subject, country, platform))
    return b64encode(state.encode()).decode()
