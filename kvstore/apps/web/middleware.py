"""Helpers for the web middlewares: find a request's endpoint and client address, and build a rejection."""

import json
import logging
import re
from collections.abc import Iterable
from typing import Final

from kvstore.apps.verdict import Verdict
from kvstore.apps.web.callers import Callers, Network, network_of, plain_address
from kvstore.errors import InvalidArgument
from kvstore.rules.limits.subject import MOUNTED, parse_address, read_endpoint
from kvstore.rules.patterns import Pattern, canonical, escaped

log = logging.getLogger("kvstore.apps.middleware")

UNIX: Final = "unix"
NO_ADDRESS: Final = "0.0.0.0"
"""All requests without an address count as this one caller, as those behind an untrusted proxy do."""
UNKNOWN: Final = Verdict(False, 1.0, is_outage=True)
"""The verdict if the cluster is unreachable and the policies have never been read."""
_AMBIGUOUS: Final = re.compile(r"//|\n|%0[Aa]")
"""Endpoints that are never skipped. A framework may route `//livez` to another handler than `/livez`, which
would then have no limit."""


def endpoint_of(method: str, path: str, root: str = "") -> str:
    """Return the endpoint of a request, given its decoded path. `root` is the prefix of the path at which the
    application is mounted."""
    endpoint = f"{method} {escaped(path) or '/'}"
    return f"{endpoint}{MOUNTED}{escaped(root)}" if root else endpoint


class Requests:
    """Decides which requests are exempt, and finds their client addresses.

    Args:
        trusted_proxies: the networks or addresses whose `X-Forwarded-For` is trusted, and "unix" for peers
            on a Unix socket. The client is the rightmost address in that header that is not a trusted proxy.
        skip: patterns of endpoints that are never limited, like "/livez" or "GET /static/*"."""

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
        # A header can set the mount prefix, so a pattern that matches the prefix alone must not exempt a
        # request.
        root = canonical(f"{endpoint.partition(' ')[0]} {endpoint.partition(MOUNTED)[2]}")
        return any(each.covers(full) and not each.covers(root) for each in self._skipped)

    def address_of(self, peer: str | None, forwarded_for: str) -> str:
        """Return the client's address, or `NO_ADDRESS` if no trusted source provides one. For a Unix socket,
        servers report no `peer`, a word instead of an address, or 0.0.0.0 (uWSGI)."""
        hops = self._callers.peer(peer or "")
        address = _address(hops.caller)
        if forwarded_for and (hops.is_trusted or (address is None and self._trusts_sockets)):
            address = _address(self._callers.behind(hops, forwarded_for).caller)
        if address is None and not self._has_warned:
            self._has_warned = True
            log.warning(
                "requests without a client address share one limit by address. Behind a Unix "
                'socket, pass trusted_proxies=["unix"] and let the proxy set X-Forwarded-For'
            )
        return address or NO_ADDRESS


def is_proxy(address: str, forwarded_for: str) -> bool:
    """Whether the address that was taken for the client's has forwarded the request for another one."""
    if not forwarded_for or forwarded_for == address:
        return False
    return all(_address(plain_address(hop)) != address for hop in reversed(forwarded_for.split(",")))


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
    """Return the headers and body of the response to a rejected request."""
    body = json.dumps(verdict.problem()).encode()
    headers = {"Content-Type": "application/problem+json", "Content-Length": str(len(body))}
    return {**headers, **verdict.headers}, body
