"""Links in the head of an answer that point at the backend's own address. Pure.

Services build them from the `Host` that the gateway sends, which callers cannot reach. Without scheme and
host they lead back to the gateway, under whatever name the caller knows it.
"""

from __future__ import annotations

import re
from collections.abc import Iterable
from typing import Final

_FIELD: Final = re.compile(rb"(?im)^(?:location|content-location|link|refresh):.*")
_START: Final = rb"(^[a-z-]+:\s*+(?:[0-9]+\s*[;,]\s*(?:url\s*=\s*)?['\"]?)?|<)"
"""Where a URL begins: at the start of the value, after the delay of a Refresh, or in a Link's brackets."""
_DEFAULT_PORTS: Final = {"http": "80", "https": "443"}


class OwnLinks:
    """`urls` are those of one backend, each as `scheme://host:port`."""

    def __init__(self, urls: Iterable[str]) -> None:
        origins = tuple(urls)
        self._patterns = {scheme: _pattern(origins, scheme) for scheme in _DEFAULT_PORTS}

    def made_relative(self, lines: bytes, scheme: str) -> bytes:
        """`lines` are header fields, and `scheme` is what the backend was sent as `X-Forwarded-Proto`."""
        pattern = self._patterns[scheme]
        return _FIELD.sub(lambda field: pattern.sub(_relative, field[0]), lines)


def _pattern(urls: Iterable[str], forwarded_scheme: str) -> re.Pattern[bytes]:
    """Any other scheme is left alone: made relative, a redirect from http to https would never end."""
    origins = []
    for url in urls:
        scheme, _, authority = url.partition("://")
        host, _, port = authority.rpartition(":")
        port_form = f"(?::{port})?" if port == _DEFAULT_PORTS[scheme] else f":{port}"
        origins.append(f"(?:{scheme}:|{forwarded_scheme}:)?//{re.escape(host)}{port_form}")
    any_origin = "|".join(origins).encode()
    return re.compile(rb"%b(?:%b)(?=[/?#>'\"\s]|$)(/[/\\]?)?" % (_START, any_origin), re.IGNORECASE)


def _relative(found: re.Match[bytes]) -> bytes:
    slashes = found[2] or b"/"
    # Browsers would take what follows two slashes for a host.
    return found[1] + (slashes if slashes == b"/" else b"/." + slashes)
