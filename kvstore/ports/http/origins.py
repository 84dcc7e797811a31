"""Keeps the pages of other sites from using the store through a browser."""

import re
from base64 import b64encode
from collections.abc import Callable, Iterable
from fnmatch import fnmatchcase
from typing import Final

from multidict import istr

from kvstore.base.config import Config
from kvstore.base.http.messages import Headers, Request
from kvstore.errors import Denied

_NOT_FOR_SALE: Final = re.compile(
    r"[^.]*|localhost\.|[0-9.]+|\[.*\]"
    r"|.*\.(localhost|localdomain|local|internal|intranet|private|corp|home|home\.arpa|lan|test|svc)\.?"
)
"""Hosts that public DNS does not resolve: single labels, IP addresses, and names in private domains (RFC
6761, RFC 6762 G, RFC 8375)."""
_AUTHENTICATED: Final = b64encode(b"authenticate").decode()
"""The gateway's header X-Proxy-State begins with this text if the caller has a token. The 12 bytes are a
multiple of three, so their base64 form does not depend on what follows them."""
_HOST: Final = istr("Host")
_FORWARDED_HOST: Final = istr("X-Forwarded-Host")
ACCEPTED_MAX: Final = 1000


def refuse_cross_origin(headers: Headers) -> None:
    """Refuse a POST from a web page of another origin (CSRF). Browsers let any page send a simple POST, but
    they report its origin. PUT and DELETE need no such check: they require a CORS preflight, which this
    server never approves.

    Sec-Fetch-Site decides, because a proxy may have replaced Host. Browsers send it only over TLS and to
    loopback addresses; elsewhere Origin must match Host."""
    site, origin = headers.get("Sec-Fetch-Site"), headers.get("Origin")
    is_other_host = origin is not None and origin.partition("://")[2] != headers.get("Host")
    if site != "same-origin" and (is_other_host or site not in (None, "none")):
        remedy = ". If a proxy is in between, let it pass the Host header on, or give it TLS"
        raise Denied(f"a page of another origin must not write here{'' if site else remedy}")


class HostNames:
    """Refuses requests to a host name that another site may have pointed at this node (DNS rebinding). To the
    browser, that site's page is then of the same origin, so its GET looks like any program's.

    Only a request without a user and without TLS needs this: the site has no token, and the node has no
    certificate for the site's name. `own_addresses` returns those of the cluster's nodes."""

    def __init__(self, config: Config, own_addresses: Callable[[], Iterable[str]]) -> None:
        self.is_for_all = not config.insecure or bool(config.browser_hosts)
        """Whether to check all such requests. Otherwise only browsers' writes are checked, so that programs
        may use any name."""
        self._patterns = [each.lower().removesuffix(".") for each in config.browser_hosts]
        self._own_addresses = own_addresses
        self._accepted: set[str | None] = set()

    def check(self, request: Request) -> None:
        """Raises: Denied."""
        headers = request.headers
        given = headers.get(_HOST)
        if given in self._accepted and _FORWARDED_HOST not in headers:
            return
        # Sec-Fetch-Site shows that the browser uses TLS, also through a proxy.
        if request.is_tls or "Sec-Fetch-Site" in headers:
            return
        for host in map(_host_of, (given or "", *_forwarded_hosts(headers))):
            if not self._is_ours(host):
                raise Denied(
                    f"the name {host!r:.100} may belong to another site, whose pages must not use this "
                    "store: if the name is yours, add it to the nodes' setting browser_hosts; or use TLS or "
                    "authentication"
                )
        if len(self._accepted) >= ACCEPTED_MAX:
            self._accepted.clear()
        self._accepted.add(given)

    def _is_ours(self, host: str) -> bool:
        return (
            _NOT_FOR_SALE.fullmatch(host) is not None
            or any(fnmatchcase(host.removesuffix("."), each) for each in self._patterns)
            or any(host in (own, f"{own}.") for own in map(_host_of, self._own_addresses()))
        )


def _forwarded_hosts(headers: Headers) -> list[str]:
    """The names that the browser used, if a proxy has replaced Host. They do not count if the gateway has
    authenticated the caller. A page cannot claim that, because the gateway replaces X-Proxy-State."""
    if headers.get("X-Proxy-State", "").startswith(_AUTHENTICATED):
        return []
    return [each.strip() for line in headers.getall("X-Forwarded-Host", ()) for each in line.split(",")]


def _host_of(address: str) -> str:
    return re.sub(r":[0-9]*$", "", address).lower()
