"""What the middlewares share: how a request is read, whom it is counted for, and how it is refused."""

from __future__ import annotations

import json
import logging
import re
from collections.abc import Iterable
from typing import Final

from kvstore.apps.callers import Callers, Network, network_of
from kvstore.apps.verdict import Verdict
from kvstore.errors import InvalidArgument
from kvstore.limiter.subject import MOUNTED, parse_address, read_endpoint
from kvstore.patterns import Pattern, canonical, escaped

log = logging.getLogger(__name__)

UNIX: Final = "unix"
UNKNOWN: Final = Verdict(False, 1.0, is_outage=True)
"""The cluster cannot be asked, and nobody knows the policies."""
_AMBIGUOUS: Final = re.compile(r"//|\n|%0[Aa]")
"""Not every framework reads `//livez` as `/livez`. If it were skipped, another handler might run freely."""


def endpoint_of(method: str, path: str, root: str = "") -> str:
    """The endpoint of a request whose path the server has decoded. `root` is the prefix of that path at which
    the application is mounted."""
    endpoint = f"{method} {escaped(path) or '/'}"
    return f"{endpoint}{MOUNTED}{escaped(root)}" if root else endpoint


class Requests:
    """
    Args:
        trusted_proxies: networks or addresses whose `X-Forwarded-For` is believed, and "unix" for whoever
            connects over a Unix socket. Of what they name, the
            rightmost address that is none of them is the caller: what callers write there is not heard.
        skip: patterns of endpoints that are never limited, like "/livez" or "GET /static/*".
    """

    def __init__(self, trusted_proxies: Iterable[str], skip: Iterable[str]) -> None:
        trusted = _several("trusted_proxies", trusted_proxies)
        self._callers = Callers([_network(each) for each in trusted if each != UNIX])
        self._trusts_sockets = UNIX in trusted
        self._skipped = [Pattern(each, "skip") for each in _several("skip", skip)]
        self._has_warned = False
        for pattern in self._skipped:
            if pattern.problem:
                log.warning("skip: %s", pattern.problem)

    def is_skipped(self, endpoint: str) -> bool:
        if not self._skipped or _AMBIGUOUS.search(endpoint):
            return False
        routed, full = read_endpoint(endpoint)
        if any(each.covers(routed) for each in self._skipped):
            return True
        if full is None:
            return False
        # A header can set the prefix, so the prefix alone must not exempt a request.
        root = canonical(f"{endpoint.partition(' ')[0]} {endpoint.partition(MOUNTED)[2]}")
        return any(each.covers(full) and not each.covers(root) for each in self._skipped)

    def address_of(self, peer: str | None, forwarded_for: str) -> str | None:
        """The caller's address, or None if no trusted party names one. For a connection over a Unix socket,
        servers give no `peer`, a word in place of an address, or 0.0.0.0 (uWSGI)."""
        hops = self._callers.peer(peer or "")
        address = _address(hops.caller)
        if forwarded_for and (hops.is_trusted or (address is None and self._trusts_sockets)):
            address = _address(self._callers.behind(hops, forwarded_for).caller)
        if address is None and not self._has_warned:
            self._has_warned = True
            log.warning(
                "a request has no client address, so policies with `by: ip` do not limit it. Behind a Unix "
                'socket, pass trusted_proxies=["unix"] and let the proxy set X-Forwarded-For'
            )
        return address


def _address(text: str) -> str | None:
    try:
        address = parse_address(text)
    except InvalidArgument:
        return None
    return None if address.is_unspecified else str(address)


def _several(name: str, given: Iterable[str]) -> list[str]:
    if isinstance(given, str):
        raise TypeError(f'{name} must be a list like ["{given}"], not text')
    return list(given)


def _network(text: str) -> Network:
    try:
        return network_of(text)
    except ValueError:
        raise InvalidArgument(
            f'trusted_proxies must be networks like "10.0.0.0/8" or addresses, or "unix", got {text!r:.80}'
        ) from None


def refusal(verdict: Verdict) -> tuple[dict[str, str], bytes]:
    """Headers and body of the answer to a refused request."""
    body = json.dumps(verdict.problem()).encode()
    headers = {"Content-Type": "application/problem+json", "Content-Length": str(len(body))}
    return {**headers, **verdict.headers}, body
