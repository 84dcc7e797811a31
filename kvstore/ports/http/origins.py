"""Keeps the pages of other sites from making a browser write."""

from __future__ import annotations

import re
from base64 import b64encode
from collections.abc import Iterable
from fnmatch import fnmatchcase
from typing import Final

from kvstore.base.http.messages import Headers
from kvstore.errors import Denied

_NOT_FOR_SALE: Final = re.compile(
    r"[^.]*|[0-9.]+|\[.*\]"
    r"|.*\.(localhost|localdomain|local|internal|intranet|private|corp|home|home\.arpa|lan|test|svc)\.?"
)
"""Hosts that public DNS does not resolve: single labels, IP addresses, and names in private domains (RFC
6761, RFC 6762 G, RFC 8375)."""
_AUTHENTICATED: Final = b64encode(b"authenticate").decode()
"""The gateway's header X-Proxy-State begins with this text if the caller has a token. The 12 bytes are a
multiple of three, so their base64 form does not depend on what follows them."""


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


def refuse_rebinding(headers: Headers, addresses: Iterable[str], listed: Iterable[str]) -> None:
    """Refuse a browser's write to a host name that another site may have pointed at this node (DNS
    rebinding). To the browser that site's page is then of the same origin. `addresses` are the nodes' own,
    and `listed` is the setting `browser_hosts`.

    Only a request without a user and without TLS needs this: the site has no token, and the node has no
    certificate for the site's name. Sec-Fetch-Site shows that the browser uses TLS, also through a proxy."""
    if "Sec-Fetch-Site" in headers:
        return
    own, patterns = set(map(_host_of, addresses)), [each.lower().removesuffix(".") for each in listed]
    for host in map(_host_of, (headers.get("Host", ""), *_forwarded_hosts(headers))):
        is_listed = any(fnmatchcase(host.removesuffix("."), each) for each in patterns)
        if not (is_listed or host in own or _NOT_FOR_SALE.fullmatch(host)):
            raise Denied(
                f"a browser must not write through the name {host!r:.100}, which may belong to another site: "
                "if the name is yours, add it to the nodes' setting browser_hosts; or use TLS or "
                "authentication"
            )


def _forwarded_hosts(headers: Headers) -> list[str]:
    """The names that the browser used, if a proxy has replaced Host. They do not count if the gateway has
    authenticated the caller. A page cannot claim that, because the gateway replaces X-Proxy-State."""
    if headers.get("X-Proxy-State", "").startswith(_AUTHENTICATED):
        return []
    return [each.strip() for line in headers.getall("X-Forwarded-Host", ()) for each in line.split(",")]


def _host_of(address: str) -> str:
    return re.sub(r":[0-9]*$", "", address).lower()
