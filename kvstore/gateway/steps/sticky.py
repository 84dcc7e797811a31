"""Sticky sessions: sends the requests of one caller to the same URL of a backend.

The choice follows from the request and the URLs alone, so all workers and gateways agree without sharing
state. Rendezvous hashing makes sure that a URL which is added, removed or fails moves no other sessions.
"""

import re
from collections.abc import Container
from hashlib import blake2b
from typing import Final
from urllib.parse import parse_qs

from kvstore.gateway.backends.backend import Backend
from kvstore.gateway.backends.target import Target
from kvstore.gateway.call import GatewayCall

STICKY: Final = re.compile(r"cookie|ip|user|header:[A-Za-z0-9_-]+|query:[!-~]+")
"""The values of a route's `sticky`."""


class Sticky:
    """Chooses the URL for a caller. `by` is the route's setting `sticky`. With `is_cross_site`, pages of
    other sites may send the cookie too."""

    def __init__(self, by: str, backend: Backend, *, is_cross_site: bool = False) -> None:
        self._kind, _, self._name = by.partition(":")
        self._backend = backend
        self._ids = {target: _digest(target.url) for target in backend.targets}
        self._targets = {name: target for target, name in self._ids.items()}
        self._cookie = f"kvgateway-{_digest(backend.name)[:8]}"
        self._in_cookies = re.compile(rf"(?:^|;)\s*{self._cookie}=(\w+)")
        self._attributes = {
            "http": "SameSite=Lax",
            "https": f"SameSite={'None' if is_cross_site else 'Lax'}; Secure",
        }

    def choose(self, call: GatewayCall, now_s: float, tried: Container[Target] = ()) -> Target:
        """Like `Backend.choose`, but prefer the URL of the caller's session. Raises: CircuitOpen."""
        if self._kind == "cookie":
            return self._by_cookie(call, now_s, tried)
        key = self._key_of(call) or call.address
        usable = [each for each in self._ids if each not in tried and not each.breaker.wait_s(now_s)]
        if not usable:
            return self._backend.choose(now_s, tried)
        return max(usable, key=lambda target: _digest(self._ids[target] + key))

    def _key_of(self, call: GatewayCall) -> str:
        if self._kind == "header":
            return call.request.headers.get(self._name, "")
        if self._kind == "query":
            return parse_qs(call.query[1:]).get(self._name, [""])[0]
        return call.principal.subject if self._kind == "user" and call.principal is not None else ""

    def _by_cookie(self, call: GatewayCall, now_s: float, tried: Container[Target]) -> Target:
        found = self._in_cookies.search(";".join(call.request.headers.getall("Cookie", ())))
        named = self._targets.get(found[1]) if found else None
        is_usable = named is not None and named not in tried and not named.breaker.wait_s(now_s)
        target = named if named is not None and is_usable else self._backend.choose(now_s, tried)
        start = f"Set-Cookie: {self._cookie}="
        # Drop the cookie that an earlier attempt has set.
        call.answer_fields = call.answer_fields.partition(start)[0]
        if target is not named:
            attributes = self._attributes[call.scheme]
            call.answer_fields += f"{start}{self._ids[target]}; Path=/; HttpOnly; {attributes}\r\n"
        return target


def _digest(text: str) -> str:
    return blake2b(text.encode("utf-8", "surrogatepass"), digest_size=8).hexdigest()
