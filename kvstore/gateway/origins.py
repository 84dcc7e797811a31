"""Matches a request's Origin against the `cors` setting, normalized to the form that browsers send."""

from __future__ import annotations

import re
from collections.abc import Collection
from typing import Final

_ORIGIN: Final = re.compile(r"([a-z][a-z0-9+.-]*)://(\*\.)?([\w.-]+|\[[0-9a-f:.]+\])(?::([0-9]{1,5}))?/?")
_DEFAULT_PORTS: Final = {"http": 80, "https": 443}
_SUBDOMAINS: Final = r"(?:[a-z0-9_-]+\.)+"


def origin_pattern(origins: Collection[str]) -> re.Pattern[str]:
    """A pattern that fully matches the allowed values of Origin. Raises: ValueError."""
    return re.compile("|".join(_expression(each) for each in origins if each != "*") or "(?!)")


def _expression(origin: str) -> str:
    problem = f'expected an origin like "https://app.example" or "https://*.example.com", found {origin!r}'
    match = _ORIGIN.fullmatch(origin.lower())
    if match is None or int(match[4] or 0) > 65535:
        raise ValueError(problem)
    scheme, wildcard, host, port = match.groups()
    try:
        host = host.encode("idna").decode()
    except UnicodeError:
        raise ValueError(problem) from None
    if port is not None and int(port) != _DEFAULT_PORTS.get(scheme):
        host += f":{int(port)}"
    return f"{re.escape(scheme)}://{_SUBDOMAINS if wildcard else ''}{re.escape(host)}"
